//! The hints that `keyhole dev` prints about what to type next.

use std::path::Path;

use keyhole_domain::shell_quote;

use super::environment::DevEnvironment;

/// Additional line in the hint when a shell runs.
pub(super) const SHELL_HINT: &str =
    "  keyhole service update dev --secret-add db_password        # lets this shell read it too\n";
/// Text above the hint when neither a shell nor a command runs.
pub(super) const SERVING_BANNER: &str =
    "A manager and a node run until Ctrl-C; then all their data is removed.\n";

/// Text above the hint when a shell runs.
pub(super) fn shell_banner(env: &DevEnvironment) -> String {
    let mut banner =
        "This shell is a task of the service 'dev', with a temporary manager and node \
        that stop when you exit.\n"
            .to_owned();
    if let Some(at) = env.bind_at() {
        banner += &format!("In this shell, {at} shows the same files as the directory below.\n");
    }
    banner
}

/// The hint about what to type next. `more` has additional lines for the shell.
pub(super) fn hint(env: &DevEnvironment, more: &str) -> String {
    let exports = env.variables().map(|(name, value)| format!("{name}={}", quoted(&value)));
    let mount = env.mount();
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
    shell_quote(&path.as_ref().display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_paths_are_safe_to_paste() {
        assert_eq!(quoted("unix:///run/x-1/a.sock"), "unix:///run/x-1/a.sock");
        assert_eq!(quoted("/a b/$(c)'"), r"'/a b/$(c)'\'''");
    }
}
