//! What `keyhole dev` tells the person at the terminal: hints about what to type next.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::environment::DevEnvironment;
use crate::terminal::text::shell_word;

/// How long a command may take to end after SIGTERM or SIGHUP.
const TERM_TIMEOUT: Duration = Duration::from_secs(10);

/// Text above the hint when a shell runs.
pub(super) const SHELL: &str = "This shell is a task of the service 'dev', with a manager and a node of its own; when it ends, they end.\n";
/// Additional line in the hint when a shell runs.
pub(super) const OWN: &str =
    "  keyhole service update dev --secret-add db_password        # now this shell finds it, too\n";
/// Text above the hint when neither a shell nor a command runs.
pub(super) const SERVING: &str =
    "A manager and a node run until Ctrl-C; then all their data is removed.\n";

/// The deadline for a command that gets its first SIGTERM or SIGHUP now.
pub(super) fn patience() -> Instant {
    Instant::now() + TERM_TIMEOUT
}

/// Waits until the deadline, or forever if there is no deadline.
pub(super) async fn expired(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The hint about what to type next. `more` has additional lines for the shell.
pub(super) fn hint(place: &DevEnvironment, more: &str) -> String {
    let exports = place.environment().map(|(name, value)| format!("{name}={}", quoted(&value)));
    let mount = place.mount();
    let exports = exports.join(" ");
    format!(
        "Tasks find their secrets in {}. Try:\n\n  \
         printf 'correct horse' | keyhole secret create db_password -\n  \
         keyhole service create web --secret source=db_password,target=db/password\n  \
         keyhole run --service web -- cat {}/db/password\n  \
         printf 'battery staple' | keyhole secret rotate db_password - --wait\n{more}\n\
         In another terminal, first:\n\n  \
         export {exports}\n",
        mount.display(),
        quoted(mount),
    )
}

fn quoted(path: impl AsRef<Path>) -> String {
    shell_word(&path.as_ref().display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_safe_to_paste() {
        assert_eq!(quoted("unix:///run/x-1/a.sock"), "unix:///run/x-1/a.sock");
        assert_eq!(quoted("/a b/$(c)'"), r"'/a b/$(c)'\'''");
    }
}
