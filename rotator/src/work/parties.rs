//! The rotator's interfaces to the managers and the sources.

use std::time::Duration;

use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::Step;
use keyhole_proto::v1::{RotateAtSourceReply, RotationInfo};

use crate::config::Section;
use crate::contract::{NewCredential, RunNumber, SourceRequest};
pub use crate::manager_error::ManagerError;
use crate::{source, sources};

/// The default interval between comparisons with a built-in source.
const COMPARE_INTERVAL: Duration = Duration::from_secs(120);

/// The managers of the cluster.
pub trait Managers: Send + Sync + 'static {
    /// The rotation state of this rotator's secrets.
    fn list(&self) -> impl Future<Output = Result<Vec<RotationInfo>, ManagerError>> + Send;
    /// Asks for the next step of a secret, or reports one.
    fn step(
        &self,
        secret: &SecretName,
        step: Step,
    ) -> impl Future<Output = Result<RotateAtSourceReply, ManagerError>> + Send;
    /// Makes a credential the secret's current version. Returns its number.
    fn deliver(
        &self,
        secret: &SecretName,
        run: &RunNumber,
        made: &NewCredential,
    ) -> impl Future<Output = Result<u64, ManagerError>> + Send;

    /// The rotation state of one secret. `None` before its first run.
    fn rotation_info(
        &self,
        secret: &SecretName,
    ) -> impl Future<Output = Result<Option<RotationInfo>, ManagerError>> + Send {
        async {
            Ok(self.list().await?.into_iter().find(|rotation| rotation.name == secret.as_str()))
        }
    }
}

/// The sources of credentials.
pub trait Sources: Send + Sync + 'static {
    /// Asks the source of a secret.
    fn call<A: SourceRequest + Send + Sync>(
        &self,
        section: &Section,
        request: &A,
    ) -> impl Future<Output = Result<A::Answer, source::Error>> + Send;

    /// The interval between comparisons. `None` if the source may not support `list` and `adopt`.
    fn compare_interval(&self, section: &Section) -> Option<Duration> {
        section.compare
    }

    /// Whether a copy of this machine would reach the same source, which then understands `meet`.
    fn is_shared(&self, _section: &Section) -> bool {
        false
    }
}

impl Sources for source::SourcePaths {
    async fn call<A: SourceRequest + Send + Sync>(
        &self,
        section: &Section,
        request: &A,
    ) -> Result<A::Answer, source::Error> {
        source::call(self, &section.source, request).await
    }

    fn compare_interval(&self, section: &Section) -> Option<Duration> {
        section.compare.or(self.is_built_in(&section.source).then_some(COMPARE_INTERVAL))
    }

    fn is_shared(&self, section: &Section) -> bool {
        self.is_built_in(&section.source)
            && section.bridge.is_none()
            && sources::has_remote_server(&section.settings)
    }
}
