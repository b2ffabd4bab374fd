//! The options with which a command goes ahead although it looks like a mistake.

use clap::Args;
use keyhole_proto::v1::Consent;

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct ConsentOptions {
    /// Go ahead even if that looks like a mistake, and may break an application
    #[arg(long)]
    pub(crate) force: bool,
    /// Accept a value that --no-fallback has marked as leaked
    #[arg(long)]
    allow_leaked: bool,
}

impl From<ConsentOptions> for Consent {
    fn from(ConsentOptions { force, allow_leaked }: ConsentOptions) -> Self {
        Self { force, allow_leaked, ..Self::default() }
    }
}
