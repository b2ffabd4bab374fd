//! What people type out of habit from Vault, kubectl, Docker and git, and what to use instead.
//!
//! Invariant: a hint has placeholders, never a typed word, which could be the value of a secret.

/// Commands, the words that somebody may type after them, and a hint of one or more lines.
type Row = (&'static [&'static str], &'static [&'static str], &'static str);

/// The hint for `word` after the command `path`.
pub(super) fn find(table: &[Row], path: &str, word: &str) -> Option<String> {
    let (.., hint) =
        table.iter().find(|(paths, words, _)| paths.contains(&path) && words.contains(&word))?;
    Some((*hint).to_owned())
}

const READ_VALUE: &str = "no command prints a value; applications read secrets as files\n\
    to see the metadata: 'keyhole secret inspect NAME'\n\
    to read the file: 'keyhole run --service SERVICE -- cat /run/secrets/FILE'";
const WRITE_VALUE: &str = "a value comes from a file, or from standard input if FILE is -\n\
    to create a secret: 'keyhole secret create NAME FILE'\n\
    to change its value: 'keyhole secret rotate NAME FILE'";
const RENAME: &str =
    "names cannot change; see 'Rename a secret or a service' in docs/migrate/coming-from.md";
const JOIN_TOKEN: &str = "the token is not an argument, because other users could see it\n\
    run 'keyhole cluster join HOST:PORT', and paste the token at the prompt or pipe it in";

/// Keyhole's verbs, each with the verbs that other tools use for it.
pub(super) const SYNONYMS: &[(&str, &[&str])] = &[
    ("compare", &["diff", "cmp"]),
    ("create", &["add", "new"]),
    ("history", &["versions"]),
    ("inspect", &["describe", "show", "info"]),
    ("ls", &["get", "list"]),
    ("rm", &["delete", "del", "destroy", "remove"]),
    ("rollback", &["undo", "revert"]),
    ("unlock", &["unseal"]),
    ("update", &["edit", "patch", "label"]),
    ("use", &["switch", "checkout", "use-context"]),
];

/// Unknown subcommands of one or two words that need more than another verb.
pub(super) const COMMANDS: &[Row] = &[
    (&["keyhole"], &["kv get", "read"], READ_VALUE),
    (&["keyhole"], &["kv put", "kv patch", "write", "put", "set"], WRITE_VALUE),
    (&["keyhole"], &["kv list"], "use 'keyhole secret ls'"),
    (&["keyhole"], &["kv delete", "kv destroy"], "use 'keyhole secret rm NAME'"),
    (&["keyhole"], &["kv"], "use 'keyhole secret'"),
    (&["keyhole"], &["version"], "use 'keyhole --version'"),
    (&["keyhole"], &["rollout undo"], "use 'keyhole secret rollback NAME'"),
    (
        &["keyhole"],
        &["rollout"],
        "to follow a rollout, use 'keyhole secret status --wait=read NAME'",
    ),
    (&["keyhole"], &["auth"], "use 'keyhole login OPERATOR'"),
    (
        &["keyhole"],
        &["swarm"],
        "to create a cluster: 'keyhole cluster init'\n\
         to add this machine to a cluster: 'keyhole cluster join HOST:PORT'\n\
         to show the cluster: 'keyhole cluster status'",
    ),
    (&["keyhole cluster"], &["create"], "use 'keyhole cluster init'"),
    (
        &["keyhole cluster"],
        &["leave"],
        "to remove a node: 'keyhole node rm NODE'\n\
         to remove a manager: 'keyhole manager rm MANAGER'",
    ),
    (&["keyhole secret"], &["get", "show", "read", "cat", "view", "print", "export"], READ_VALUE),
    (&["keyhole secret"], &["set", "put", "write", "edit"], WRITE_VALUE),
    (&["keyhole secret"], &["log"], "use 'keyhole secret history NAME'"),
    (
        &["keyhole secret"],
        &["undelete", "recover", "undo"],
        "to return to an earlier version: 'keyhole secret rollback NAME --to VERSION'\n\
         to bring back a removed secret: 'keyhole secret restore NAME'",
    ),
    (&["keyhole secret", "keyhole service"], &["rename", "mv"], RENAME),
    (&["keyhole service"], &["status"], "use 'keyhole service ps SERVICE'"),
    (
        &["keyhole service"],
        &["restart", "reload"],
        "restart the application with the tool that runs it, such as systemctl, docker or kubectl\n\
         to see where it runs: 'keyhole service ps SERVICE'\n\
         to restart it after every rotation: 'keyhole service update --on-rotate restart SERVICE'",
    ),
    (
        &["keyhole node"],
        &["promote", "demote"],
        "managers are separate from nodes; use 'keyhole manager promote' or \
         'keyhole manager demote'",
    ),
    (
        &["keyhole", "keyhole node"],
        &["drain", "cordon", "uncordon"],
        "to revoke the secrets of a node's tasks: 'keyhole node update --availability drain NODE'\n\
         to refuse only new tasks: 'keyhole node update --availability pause NODE'\n\
         to accept tasks again: 'keyhole node update --availability active NODE'",
    ),
    (
        &["keyhole audit"],
        &["log", "logs", "ls", "list", "show"],
        "to see the latest events: 'keyhole audit tail'\n\
         to see who changed what: 'keyhole audit changes'\n\
         to see which programs read secrets: 'keyhole audit reads'",
    ),
];

/// Commands of Docker that are about containers. Each entry has a `keyhole` command, and the words that
/// somebody may type after it. Words such as `start` are missing, because they can be about managers.
pub(super) const DOCKER_COMMANDS: [(&str, &[&str]); 2] = [
    (
        "keyhole",
        &[
            "stack",
            "compose",
            "build",
            "container",
            "exec",
            "image",
            "images",
            "pull",
            "push",
            "volume",
        ],
    ),
    ("keyhole service", &["logs", "scale"]),
];

/// Unknown options.
pub(super) const OPTIONS: &[Row] = &[
    (&["keyhole"], &["-v"], "use 'keyhole --version'"),
    (
        &["keyhole secret ls", "keyhole service ls"],
        &["-l", "--label", "--selector"],
        "use '--filter label=KEY=VALUE'",
    ),
    (
        &["keyhole secret update"],
        &["--expires"],
        "an expiry date belongs to a version: 'keyhole secret rotate --expires DATE NAME FILE'",
    ),
    (
        &["keyhole secret create", "keyhole secret rotate", "keyhole secret update"],
        &["--value", "--from-literal", "--from-file", "--file", "--data", "--stdin"],
        WRITE_VALUE,
    ),
    (&["keyhole secret update", "keyhole service update"], &["--name"], RENAME),
    (&["keyhole cluster join"], &["--token", "--token-file"], JOIN_TOKEN),
    (&["keyhole operator create"], &["-o"], "use '--out FILE'"),
    (
        &["keyhole run"],
        &["--user", "-u"],
        "use '--uid' with a numeric id, as in --uid \"$(id -u USER)\"\n\
         the command then also gets that account's own group",
    ),
    (
        &["keyhole run"],
        &["--secret"],
        "a command gets the secrets of a service\n\
         to create one: 'keyhole service create SERVICE --secret NAME'\n\
         then: 'keyhole run --service SERVICE -- COMMAND'",
    ),
    (
        &["keyhole secret create", "keyhole secret rotate", "keyhole secret apply"],
        &["--length", "--size", "--bytes", "--hex", "--base64"],
        "the size is part of the form: --generate=hex:32 or --generate=base64:32, for 32 random bytes",
    ),
    (
        &["keyhole ui"],
        &["--listen", "--bind", "--address"],
        "the web UI listens only on 127.0.0.1\n\
         to choose the port: 'keyhole ui --port 8070'\n\
         to reach it from another machine: 'ssh -L 8070:127.0.0.1:8070 HOST'",
    ),
];

/// Invalid values of options.
pub(super) const VALUES: &[Row] = &[(
    &["keyhole operator create"],
    &["readonly", "read-only", "read", "reader", "view", "viewer"],
    "for read-only access, use 'keyhole operator create NAME --role auditor --out FILE'",
)];

/// Commands, each with the hint for a positional argument that it does not accept.
pub(super) const POSITIONALS: &[(&str, &str)] = &[
    ("keyhole cluster join", JOIN_TOKEN),
    (
        "keyhole status",
        "for one secret: 'keyhole secret status NAME'\n\
         for one service: 'keyhole service ps SERVICE'",
    ),
    (
        "keyhole cluster restore",
        "the backup is an option: 'keyhole cluster restore --from FILE --data-dir DIR'",
    ),
    ("keyhole context create", "the file is an option: 'keyhole context create NAME --from FILE'"),
    ("keyhole run", "the service is an option: 'keyhole run --service SERVICE -- COMMAND'"),
    (
        "keyhole secret update",
        "to change the value, use 'keyhole secret rotate NAME FILE', with - for standard input",
    ),
    ("keyhole service apply", "the file is an option: 'keyhole service apply --file FILE'"),
    (
        "keyhole service create",
        "to grant a secret: 'keyhole service create SERVICE --secret NAME'\n\
         to start containers: 'keyhole docker service create --name SERVICE IMAGE'",
    ),
    (
        "keyhole service update",
        "to grant a secret: 'keyhole service update SERVICE --secret-add NAME'",
    ),
];

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::parse::usage::invocation::Invocation;

    #[test]
    fn every_command_and_option_in_the_tables_exists() {
        let mut texts: Vec<&str> = Vec::new();
        for &(paths, _, hint) in COMMANDS.iter().chain(OPTIONS).chain(VALUES) {
            texts.extend_from_slice(paths);
            texts.push(hint);
        }
        texts.extend(POSITIONALS.iter().flat_map(|&(path, hint)| [path, hint]));
        let parts = texts.iter().flat_map(|text| text.split('\''));
        // Docker parses the rest of its own command line.
        let own = parts.filter(|part| !part.starts_with("keyhole docker "));
        for line in own.filter(|part| part.starts_with("keyhole ")) {
            let argv: Vec<_> = line.split(' ').map(OsString::from).collect();
            let typed = Invocation::new(&argv);
            assert!(!typed.positionals.concat().contains(char::is_lowercase), "{line}");
            for (option, _) in &typed.options {
                assert!(option == "--version" || typed.find_option(option).is_some(), "{line}");
            }
        }
    }
}
