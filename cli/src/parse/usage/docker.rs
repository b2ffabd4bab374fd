//! Suggests `keyhole docker service …` when `keyhole service` gets an image or an option about
//! containers.
//!
//! The suggestion echoes the arguments. Invariant: it never echoes one that may be the value of a
//! secret, such as that of `--env`.

use std::ffi::OsString;

/// Docker's options for services that take no value.
const FLAGS: [&str; 12] = [
    "-d",
    "-q",
    "-t",
    "--detach",
    "--force",
    "--init",
    "--no-healthcheck",
    "--no-resolve-image",
    "--quiet",
    "--read-only",
    "--tty",
    "--with-registry-auth",
];

/// Options whose values are not secret. With `-add` or `-rm` at the end, they belong to `update`.
const PUBLIC: [&str; 20] = [
    "-l",
    "-p",
    "-u",
    "-w",
    "--constraint",
    "--hostname",
    "--image",
    "--label",
    "--limit-cpu",
    "--limit-memory",
    "--mode",
    "--name",
    "--network",
    "--publish",
    "--replicas",
    "--restart-condition",
    "--secret",
    "--stop-grace-period",
    "--user",
    "--workdir",
];

/// Prefixes of Docker's other options for services. Their values are redacted.
const OTHER_PREFIXES: [&str; 29] = [
    "-e",
    "--args",
    "--cap-",
    "--config-",
    "--container-label",
    "--credential-spec",
    "--dns",
    "--endpoint-mode",
    "--entrypoint",
    "--env",
    "--generic-resource",
    "--group",
    "--health-",
    "--host-",
    "--isolation",
    "--limit-",
    "--log-",
    "--max-concurrent",
    "--mount",
    "--oom-score-adj",
    "--placement-pref",
    "--replicas-",
    "--reserve-",
    "--restart-",
    "--rollback-",
    "--stop-",
    "--sysctl",
    "--ulimit",
    "--update-",
];

/// Replaces redacted arguments.
const HIDDEN: &str = "...";
/// Longer arguments are redacted.
const MAX_ECHOED_BYTES: usize = 150;

/// Whether this option is about containers.
pub(super) fn is_about_containers(option: &str) -> bool {
    FLAGS.contains(&option)
        || is_public(option)
        || OTHER_PREFIXES.iter().any(|prefix| {
            if prefix.starts_with("--") { option.starts_with(prefix) } else { option == *prefix }
        })
}

fn is_public(option: &str) -> bool {
    let name = option.strip_suffix("-add").or(option.strip_suffix("-rm")).unwrap_or(option);
    PUBLIC.contains(&name)
}

/// The typed command with `keyhole docker`. `verb` is the word after `service`.
pub(super) fn equivalent_command(argv: &[OsString], verb: &str) -> String {
    let at = argv.windows(2).position(|args| args[0] == "service" && args[1] == verb);
    let typed = at.map_or(&[][..], |at| &argv[at + 2..]);
    let typed: Vec<_> = typed.iter().map(|arg| arg.to_string_lossy()).collect();
    let mut suggestion = vec!["keyhole docker service", verb];
    // The indices of the service's name and of the image.
    let mut names = Vec::new();
    let has_name = verb != "create" || typed.iter().any(|arg| arg.starts_with("--name"));
    let max_names = if has_name { 1 } else { 2 };
    let mut args = typed.iter().map(AsRef::as_ref).peekable();
    while let Some(arg) = args.next() {
        let (option, value) = arg.split_once('=').map_or((arg, None), |(o, v)| (o, Some(v)));
        if !arg.starts_with('-') {
            names.push(suggestion.len());
            let can_echo = names.len() <= max_names && is_safe_to_echo(arg);
            suggestion.push(if can_echo { arg } else { HIDDEN });
        } else if FLAGS.contains(&option) {
            suggestion.push(if value.is_none_or(is_safe_to_echo) { arg } else { option });
        } else if is_public(option) {
            match value {
                Some(value) if is_safe_to_echo(value) => suggestion.push(arg),
                Some(_) => suggestion.extend([option, HIDDEN]),
                None => {
                    suggestion.push(option);
                    suggestion
                        .extend(args.next().map(|w| if is_safe_to_echo(w) { w } else { HIDDEN }));
                }
            }
        } else {
            suggestion
                .extend([if super::looks_like_option(option) { option } else { HIDDEN }, HIDDEN]);
            // A value without quotes can consist of several words.
            while args.next_if(|arg| !arg.starts_with('-')).is_some() {}
        }
    }
    if !has_name && let [name, _, ..] = names.as_slice() {
        // `keyhole service create` takes the name without an option.
        suggestion.insert(*name, "--name");
    }
    suggestion.dedup_by(|arg, before| *arg == HIDDEN && *before == HIDDEN);
    suggestion.join(" ")
}

/// Whether the argument can be echoed. It has no spaces, no password in a URL, and no characters
/// that a shell would need quotes for.
fn is_safe_to_echo(arg: &str) -> bool {
    let without_digest = arg.split("@sha256:").next().unwrap_or_default();
    !arg.is_empty()
        && arg.len() <= MAX_ECHOED_BYTES
        && arg.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/,=+@".contains(c))
        && !without_digest.contains('@')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn same(args: &str) -> String {
        let argv: Vec<_> = args.split(' ').map(OsString::from).collect();
        equivalent_command(
            &argv,
            args.split(' ').skip_while(|arg| *arg != "service").nth(1).unwrap(),
        )
    }

    #[test]
    fn a_command_is_proposed_as_it_was_typed() {
        for command in [
            "service create --name web --replicas 2 nginx",
            "service create --name=web -p 80:80 --publish=published=81,target=81 --secret pw nginx:1.27",
            "service create -d --detach=true --read-only -u 33:33 --network shop registry.example/web:v2",
            "service update --image nginx:2 web",
            "service update --publish-add 80:80 --secret-rm pw --force web",
            "service create --replicas 2 nginx",
        ] {
            assert_eq!(same(&format!("keyhole {command}")), format!("keyhole docker {command}"));
            assert_eq!(
                same(&format!("keyhole -c a {command}")),
                format!("keyhole docker {command}")
            );
        }
        assert_eq!(
            same("keyhole service create web --secret pw nginx"),
            "keyhole docker service create --name web --secret pw nginx"
        );
    }

    #[test]
    fn no_word_that_may_be_a_secret_is_repeated() {
        for (typed, suggestion) in [
            ("create --name w --env P=hunter2 nginx", "create --name w --env ..."),
            ("create --env P=hunter2 is long --name w nginx", "create --env ... --name w nginx"),
            ("create -e P=hunter2 --name w", "create -e ... --name w"),
            ("create --name w -eP=hunter2", "create --name w ..."),
            (
                "create --name w --env=P=hunter2 --replicas 2",
                "create --name w --env ... --replicas 2",
            ),
            ("create --name w mysql --password hunter2", "create --name w mysql --password ..."),
            ("create --name w mysql hunter2 hunter2", "create --name w mysql ..."),
            ("create --name w --mount volume-opt=o=hunter2", "create --name w --mount ..."),
            ("create --name w https://u:hunter2@x/y", "create --name w ..."),
            ("create --name w --hunter2 x", "create --name w ..."),
            ("update --args hunter2 w", "update --args ..."),
            ("update --env-add P=hunter2 --force w", "update --env-add ... --force w"),
        ] {
            let same = same(&format!("keyhole service {typed}"));
            assert_eq!(same, format!("keyhole docker service {suggestion}"), "{typed}");
        }
    }

    #[test]
    fn options_about_containers_are_known() {
        for option in ["-e", "-p", "--replicas", "--env-add", "--mount", "--ulimit", "--image"] {
            assert!(is_about_containers(option), "{option}");
        }
        for option in ["--dry-run", "--wait-for", "-x", "--secrets-from", "-", "--"] {
            assert!(!is_about_containers(option), "{option}");
        }
    }
}
