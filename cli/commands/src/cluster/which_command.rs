//! Help texts that say when to use which of several commands that sound alike.
//!
//! Each line is a whole sentence, because docs/reference/commands.md joins the lines into a paragraph.

const STATUS: &str = "\
    Use 'keyhole status' first, to see everything that needs attention.\n\
    Use 'keyhole cluster status' for the managers, the quorum, the keys and the settings.\n\
    Use 'keyhole node status' for this machine's node, even if no manager is reachable.\n\
    Use 'keyhole secret status' to see which version of a secret each task uses.";

const KEYS: &str = "\
    Use 'cluster rotate-keys' yearly, or if the key that encrypts secret values has leaked.\n\
    Use 'cluster rotate-store-keys' yearly, or if a manager's key file or database key has leaked.\n\
    Use 'cluster shred' after deleting a secret, to make it unrecoverable from the managers' disks.\n\
    Use 'cluster unlock-key --rotate' if the unlock key is lost or has leaked.\n\
    Use 'cluster ca --rotate' if the root CA expires soon or its key has leaked, or to use your own CA.\n\
    None of these changes a secret's value; use 'secret rotate' for that.";

/// Appends the comparison of the commands that show a status to `help`.
pub(crate) fn with_status_guide(help: &str) -> String {
    format!("{help}\n\n{STATUS}")
}

/// Appends the comparison of the commands that replace a key to `help`.
pub(super) fn with_key_guide(help: &str) -> String {
    format!("{help}\n\n{KEYS}")
}
