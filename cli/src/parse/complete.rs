//! Shell completion. Commands and options come from clap. Names of objects, such as secrets and
//! nodes, come from the running cluster.
//!
//! The shell's script calls this program with [`VARIABLE`] set and the typed words after `--`. The
//! id of an argument in clap decides which kind of names the argument takes.
//!
//! Invariant: an error is never printed. The output has only candidates, the words that the shell
//! proposes.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches, ValueEnum};
use clap_complete::engine::{
    ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter,
};
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use keyhole_client::connection;
use keyhole_client::contexts::ContextStore;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

use crate::options::config::LayeredCommand;

/// The environment variable with which the shell's script asks for candidates. Its value is the
/// name of the shell, such as `bash`.
pub(crate) const VARIABLE: &str = "KEYHOLE_COMPLETE";

/// Examples at the end of `keyhole completion --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    source <(keyhole completion bash)                                     # in this shell\n  \
    keyhole completion bash > /etc/bash_completion.d/keyhole              # in every new shell\n  \
    keyhole completion zsh > \"${fpath[1]}/_keyhole\"\n  \
    keyhole completion fish > ~/.config/fish/completions/keyhole.fish\n\n\
    Names are completed from the cluster set by --host, KEYHOLE_HOST or the options file.";

/// How long completion waits for the cluster. A person at a prompt does not want to wait longer.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The supported shells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Shell {
    // Bash 4 or newer
    Bash,
    Zsh,
    Fish,
}

/// Arguments of `keyhole completion`.
#[derive(Debug, Args)]
pub(crate) struct CompletionArgs {
    /// Shell to print the script for
    shell: Shell,
}

impl CompletionArgs {
    /// Prints the shell's script.
    pub(crate) fn run(self, console: &mut Console) -> Result<(), Failure> {
        let script = match self.shell {
            Shell::Bash => include_str!("complete/keyhole.bash").to_owned(),
            Shell::Zsh => registration_script(&Zsh)?,
            Shell::Fish => registration_script(&Fish)?,
        };
        console.print(&script)
    }
}

fn registration_script(shell: &dyn EnvCompleter) -> std::io::Result<String> {
    let mut script = Vec::new();
    shell.write_registration(VARIABLE, "keyhole", "keyhole", "keyhole", &mut script)?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// The words typed so far, and a function that builds the clap command of `keyhole`.
#[derive(Clone)]
struct PartialCommandLine {
    typed: Arc<[OsString]>,
    command: fn() -> Command,
}

/// Prints the candidates for the words in `argv`. Returns false if the shell is unknown, `--` is
/// missing, or printing fails.
pub(crate) fn print_candidates(shell: &OsStr, argv: &[OsString], command: fn() -> Command) -> bool {
    let Some(start) = argv.iter().position(|word| word == "--") else {
        return false;
    };
    let shell: &dyn EnvCompleter = match shell.to_str() {
        Some("bash") => &Bash,
        Some("zsh") => &Zsh,
        Some("fish") => &Fish,
        _ => return false,
    };
    let words = argv[start + 1..].to_vec();
    let line = PartialCommandLine { typed: words.clone().into(), command };
    let mut command = with_completers(command(), "", &line);
    let mut candidates = Vec::new();
    let dir = std::env::current_dir().ok();
    shell.write_complete(&mut command, words, dir.as_deref(), &mut candidates).is_ok()
        && std::io::stdout().write_all(&candidates).is_ok()
}

/// The kind of names that an argument takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Secret,
    RemovedSecret,
    /// The arguments of `secret rotate` and `apply`: `NAME FILE` or `NAME=FILE`.
    Rotation,
    Service,
    Node,
    Manager,
    Task,
    Operator,
    Context,
}

/// The kind of names that the argument `id` of the command `verb` takes. `None` if there is nothing
/// to complete, for example for the name of a new service.
fn kind(verb: &str, id: &str) -> Option<NameKind> {
    Some(match (verb, id) {
        ("service create", "service") | ("dev", "secret") => return None,
        // The arguments `secrets` and `services` of this command are patterns, not names.
        ("operator create", _) => return None,
        ("secret rotate" | "secret apply", "what") => NameKind::Rotation,
        ("secret restore", "secrets") => NameKind::RemovedSecret,
        (_, "secret" | "secrets" | "secret_add" | "secret_rm") => NameKind::Secret,
        (_, "service" | "services") => NameKind::Service,
        (_, "node" | "nodes" | "node_add") => NameKind::Node,
        (_, "manager" | "managers") => NameKind::Manager,
        (_, "tasks") => NameKind::Task,
        (_, "operators") | ("login", "operator") => NameKind::Operator,
        (_, "context" | "contexts") | ("context use" | "context update", "name") => {
            NameKind::Context
        }
        _ => return None,
    })
}

/// Adds a completer to each argument that takes names.
fn with_completers(command: Command, verb: &str, line: &PartialCommandLine) -> Command {
    let command = command.mut_args(|arg| match kind(verb, arg.get_id().as_str()) {
        Some(kind) => arg.add(ArgValueCompleter::new(Completer { kind, line: line.clone() })),
        None => arg,
    });
    command.mut_subcommands(|sub| {
        let verb = format!("{verb} {}", sub.get_name());
        with_completers(sub, verb.trim_start(), line)
    })
}

/// Finds the candidates for one argument.
struct Completer {
    kind: NameKind,
    line: PartialCommandLine,
}

impl ValueCompleter for Completer {
    fn complete(&self, current: &OsStr) -> Vec<CompletionCandidate> {
        let Some(current) = current.to_str() else {
            return Vec::new();
        };
        match self.kind {
            NameKind::Rotation => self.rotation(current),
            NameKind::Secret => {
                // In `source=NAME,target=…` only the part after `source=` can be completed.
                let head = ["source=", "src="]
                    .into_iter()
                    .find(|head| current.starts_with(head))
                    .unwrap_or("");
                let found = self.names(NameKind::Secret, &current[head.len()..]);
                found.into_iter().map(|name| name.add_prefix(head)).collect()
            }
            kind => self.names(kind, current),
        }
    }
}

impl Completer {
    /// Completes `NAME FILE` or `NAME=FILE NAME=FILE …`. The first word shows which of these two
    /// forms is being typed.
    fn rotation(&self, current: &str) -> Vec<CompletionCandidate> {
        let files = |text: &str| PathCompleter::any().stdio().complete(OsStr::new(text));
        if let Some((name, file)) = current.split_once('=') {
            let found = files(file).into_iter();
            return found.map(|path| path.add_prefix(format!("{name}="))).collect();
        }
        match self.preceding_args(current).as_slice() {
            [] => self.names(NameKind::Secret, current),
            [first, ..] if first.contains('=') => self
                .names(NameKind::Secret, current)
                .into_iter()
                .map(|name| {
                    let mut name = name.get_value().to_owned();
                    name.push("=");
                    CompletionCandidate::new(name)
                })
                .collect(),
            [_] => files(current),
            _ => Vec::new(),
        }
    }

    /// The arguments of `secret rotate` or `apply` that were typed before the word `current`.
    fn preceding_args(&self, current: &str) -> Vec<String> {
        let at = self.line.typed.iter().rposition(|word| word == current);
        let words = &self.line.typed[..at.unwrap_or(self.line.typed.len())];
        let command = (self.line.command)().ignore_errors(true);
        if let Ok(matches) = command.try_get_matches_from(words)
            && let Some(secret) = matches.subcommand_matches("secret")
            && let Some((_, verb)) = secret.subcommand()
            && let Ok(Some(given)) = verb.try_get_many::<String>("what")
        {
            return given.cloned().collect();
        }
        Vec::new()
    }

    fn names(&self, kind: NameKind, prefix: &str) -> Vec<CompletionCandidate> {
        let mut names = names(&self.line, kind, prefix).unwrap_or_default();
        names.retain(|(name, _)| name.starts_with(prefix));
        names.sort_by(|(a, _), (b, _)| keyhole_terminal::text::natural::compare(a, b));
        names
            .into_iter()
            .map(|(name, about)| CompletionCandidate::new(name).help(Some(about.into())))
            .collect()
    }
}

/// The names of this kind, at least those with this prefix, each with a short description. `None` after an error, or if the cluster
/// does not answer in time.
fn names(line: &PartialCommandLine, kind: NameKind, prefix: &str) -> Option<Vec<(String, String)>> {
    let global = global(line)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let fetch =
        async { tokio::time::timeout(CLUSTER_TIMEOUT, fetch_names(&global, kind, prefix)).await };
    runtime.block_on(fetch).ok()?.ok()
}

/// The global options among the words typed so far.
fn global(PartialCommandLine { typed, command }: &PartialCommandLine) -> Option<GlobalOptions> {
    let command = LayeredCommand::load(command(), typed).ok()?.command.ignore_errors(true);
    let matches = command.try_get_matches_from(typed.iter()).ok()?;
    let mut global = GlobalOptions::from_arg_matches(&matches).ok()?;
    global.choose_manager(&matches).ok()?;
    Some(global)
}

async fn fetch_names(
    global: &GlobalOptions,
    kind: NameKind,
    prefix: &str,
) -> Result<Vec<(String, String)>, Failure> {
    if kind == NameKind::Task {
        let mut node = connection::node(&global.node_socket).await?;
        let tasks = node.list_tasks(v1::ListTasksRequest {}).await?.into_inner().tasks;
        return Ok(tasks.into_iter().map(|task| (task.id, task.service)).collect());
    }
    if kind == NameKind::Context {
        let names = ContextStore::open(global)?.names()?;
        return Ok(names.into_iter().map(|name| (name, "context".to_owned())).collect());
    }
    let mut api = ManagerClient::connect(global).await?.api;
    let request = v1::ListObjectsRequest {
        name_prefixes: vec![prefix.to_owned()],
        detail: v1::list_objects_request::Detail::Name.into(),
        ..Default::default()
    };
    Ok(match kind {
        NameKind::Secret | NameKind::Rotation => {
            let secrets = api.list_secrets(request).await?.into_inner().secrets;
            secrets
                .into_iter()
                .map(|secret| (secret.name, format!("secret, version {}", secret.current)))
                .collect()
        }
        NameKind::RemovedSecret => {
            let removed = api.list_removed_secrets(v1::ListRequest {}).await?.into_inner().secrets;
            removed
                .into_iter()
                .filter_map(|removed| Some((removed.secret?.name, "removed secret".to_owned())))
                .collect()
        }
        NameKind::Service | NameKind::Task | NameKind::Context => {
            let services = api.list_services(request).await?.into_inner().services;
            services
                .into_iter()
                .map(|service| (service.name, format!("service, {} tasks", service.running)))
                .collect()
        }
        NameKind::Node => {
            let nodes = api.list_nodes(v1::ListNodesRequest::default()).await?.into_inner().nodes;
            nodes.into_iter().map(|node| (node.hostname, format!("node {}", node.id))).collect()
        }
        NameKind::Operator => {
            let found = api.list_operators(v1::ListRequest {}).await?.into_inner().operators;
            found
                .into_iter()
                .map(|operator| (operator.name, format!("operator {}", operator.id)))
                .collect()
        }
        NameKind::Manager => {
            let managers = api.list_managers(v1::ListRequest {}).await?.into_inner().managers;
            managers
                .into_iter()
                .map(|manager| {
                    (manager.hostname, format!("manager {} at {}", manager.id, manager.address))
                })
                .collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::parse::args::Cli;

    #[test]
    fn every_object_argument_has_a_completer() {
        fn visit(command: &Command, verb: &str, unknown: &mut Vec<String>) {
            for arg in command.get_arguments() {
                let id = arg.get_id().as_str();
                let named = arg.get_value_names().unwrap_or_default().join(" ");
                let names =
                    ["SECRET", "SERVICE", "NODE", "MANAGER", "TASK", "SPEC", "OPERATOR", "CONTEXT"]
                        .iter()
                        .any(|word| named.starts_with(word));
                if names && kind(verb, id).is_none() && verb != "service create" {
                    unknown.push(format!("{verb}: {id}"));
                }
            }
            for sub in command.get_subcommands() {
                let verb = format!("{verb} {}", sub.get_name());
                visit(sub, verb.trim_start(), unknown);
            }
        }
        let mut unknown = Vec::new();
        visit(&Cli::command(), "", &mut unknown);
        assert!(unknown.is_empty(), "these are not completed: {unknown:?}");
    }

    #[test]
    fn options_count_wherever_they_are_typed() {
        let host = |words: &[&str]| {
            let typed: Vec<_> = words.iter().map(OsString::from).collect();
            global(&PartialCommandLine { typed: typed.into(), command: Cli::command })
                .and_then(|global| global.host)
                .map(|host| host.to_string())
        };
        let there = Some("unix:///x".to_owned());
        assert_eq!(host(&["keyhole", "--host", "unix:///x", "secret", "rm", ""]), there);
        assert_eq!(host(&["keyhole", "secret", "rm", "--host=unix:///x", "a"]), there);
        assert_eq!(host(&["keyhole", "-Hunix:///x", "secret", "rotate", "--nonsense"]), there);
    }

    #[test]
    fn rotate_completes_names_and_then_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("value"), "x").unwrap();
        let prefix = format!("{}/va", dir.path().display());
        let complete = |typed: &[&str], current: &str| {
            // Nothing listens on this socket, so there are no names to complete.
            let host = ["keyhole", "--host", "unix:///nonexistent", "secret", "rotate"].iter();
            let typed = host.chain(typed).chain(&[current]).map(OsString::from).collect();
            let completer = Completer {
                kind: NameKind::Rotation,
                line: PartialCommandLine { typed, command: Cli::command },
            };
            let found = completer.complete(OsStr::new(current));
            let text = |c: &CompletionCandidate| c.get_value().to_string_lossy().into_owned();
            found.iter().map(text).collect::<Vec<_>>()
        };
        let whole = format!("{}/value", dir.path().display());
        assert_eq!(complete(&["db"], &prefix), [whole.as_str()]);
        assert_eq!(complete(&["--wait", "db"], &prefix), [whole.as_str()]);
        assert_eq!(complete(&[], &format!("db={prefix}")), [format!("db={whole}")]);
        assert_eq!(complete(&["db=x"], &format!("k={prefix}")), [format!("k={whole}")]);
        assert!(complete(&[], &prefix).is_empty());
        assert!(complete(&["db", "x"], &prefix).is_empty());
    }
}
