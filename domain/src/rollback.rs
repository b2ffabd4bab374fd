//! The rollback command that Keyhole suggests in its messages.

use std::fmt::Display;

/// A command that makes these versions current. The versions are explicit, so it is idempotent.
pub fn rollback_command(targets: &[(impl Display, impl Display)]) -> String {
    if let [(name, version)] = targets {
        return format!("keyhole secret rollback --to {version} {name}");
    }
    let args: Vec<String> =
        targets.iter().map(|(name, version)| format!("{name}={version}")).collect();
    format!("keyhole secret rollback {}", args.join(" "))
}
