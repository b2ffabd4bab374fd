//! The command that Keyhole suggests for going back.

use std::fmt::Display;

/// A command that makes these versions current. It names each version, so it is safe to run twice.
pub fn rollback_command(targets: &[(impl Display, impl Display)]) -> String {
    if let [(name, version)] = targets {
        return format!("keyhole secret rollback --to {version} {name}");
    }
    let args: Vec<String> =
        targets.iter().map(|(name, version)| format!("{name}={version}")).collect();
    format!("keyhole secret rollback {}", args.join(" "))
}
