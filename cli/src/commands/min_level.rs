//! The lowest cluster level at which the commands use each feature.

pub(super) const CANARIES: u32 = 2;
pub(super) const DRY_RUNS: u32 = 2;
pub(super) const EXTERNAL_STORES: u32 = 2;
pub(super) const FIELD_GRANTS: u32 = 2;
pub(super) const POD_SERVICES: u32 = 2;
pub(super) const SERVICE_FILES: u32 = 2;
pub(super) const BATCHED_STORE_WRITES: u32 = 3;
pub(super) const MULTI_SECRET_ROLLBACKS: u32 = 3;
pub(super) const POD_OPERATORS: u32 = 3;
pub(super) const ROLLOUT_SETTINGS: u32 = 3;
