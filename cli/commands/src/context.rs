//! `keyhole context`: switches between clusters, like `docker context`. Each context except
//! `default` has an operator's certificate.
//!
//! Invariant: a context stores the credentials file that `operator create` wrote. The commands here
//! can set only the description and the managers' addresses in this file.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use keyhole_client::bundle::CredentialBundle;
use keyhole_client::contexts::{ContextStore, DEFAULT};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::{MANAGER_HOST, has_manager, host_and_port};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::inspect::{InspectFormat, InspectOptions, pretty_lines};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::time;

/// The fields depend on the kind of context, so a test compares this list with the output.
const INSPECT_HELP: &str = "Examples:\n  \
    keyhole context inspect\n  \
    keyhole context inspect --format '{{.Managers}}' prod\n\n\
    Fields: .Name .Current .Host .Description .Cluster .Managers .Operator .OperatorID .Role .Secrets .Services .ExpiresAt";

static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Description", "DESCRIPTION"),
        ("Endpoint", "KEYHOLE ENDPOINT"),
        ("Operator", "OPERATOR"),
        ("Role", "ROLE"),
        ("Expires", "EXPIRES"),
        ("Current", "CURRENT"),
        ("Error", "ERROR"),
    ],
    table: &["Name", "Description", "Endpoint", "Operator", "Expires", "Error"],
    filters: &["id", "name", "names"],
};

/// The commands below `keyhole context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Create a context from an operator's credentials file
    #[command(after_help = "Examples:\n  \
        keyhole context create prod --from ann.toml\n  \
        keyhole context create prod --from ann.toml --managers 10.0.0.1:7070,10.0.0.2:7070 \\\n    \
        --description 'the shop'")]
    Create(ContextCreateArgs),
    /// List contexts; a star marks the current one
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole context ls\n  \
        keyhole context ls --format '{{.Name}} {{.Expires}}'", &COLUMNS)
    )]
    Ls(ListOptions),
    /// Print the name of the current context
    #[command(after_help = "Examples:\n  keyhole context show")]
    Show,
    /// Set the current context
    #[command(after_help = "Examples:\n  \
        keyhole context use prod\n  \
        keyhole context use default          # the socket on this machine\n  \
        keyhole --context prod secret ls     # for one command\n\n\
        --host and KEYHOLE_HOST override the current context.")]
    Use(ContextUseArgs),
    /// Give a context the address of managers that have moved
    #[command(after_help = "Examples:\n  keyhole context update prod --managers 10.0.0.2:7070")]
    Update(ContextUpdateArgs),
    /// Show details of contexts, without their private keys
    #[command(after_help = INSPECT_HELP)]
    Inspect(ContextInspectArgs),
    /// Remove contexts from this machine; their operators remain in the cluster
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  \
        keyhole context rm prod\n  \
        keyhole context rm --force prod     # even if it is the current one"
    )]
    Rm(ContextRmArgs),
}

/// Arguments of `keyhole context create`.
#[derive(Debug, Args)]
pub struct ContextCreateArgs {
    /// Name of the context on this machine
    name: String,
    /// File that 'keyhole operator create' wrote, or - for standard input
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Addresses of the managers, in place of those in the file: HOST:PORT,HOST:PORT
    #[arg(
        long = "managers",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = host_and_port
    )]
    managers: Vec<String>,
    /// Description of the context
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
}

/// Arguments of `keyhole context use`.
#[derive(Debug, Args)]
pub struct ContextUseArgs {
    // This field must not be called `context`. Otherwise clap would give this field the value of
    // the global option `--context`.
    /// Name of the context
    #[arg(value_name = "CONTEXT")]
    name: String,
}

/// Arguments of `keyhole context update`.
#[derive(Debug, Args)]
pub struct ContextUpdateArgs {
    /// Name of the context
    #[arg(value_name = "CONTEXT")]
    name: String,
    /// Address of a manager, from which the context learns the others
    #[arg(long, required = true, value_name = "HOST:PORT", value_delimiter = ',', value_parser = host_and_port)]
    managers: Vec<String>,
}

/// Arguments of `keyhole context inspect`.
#[derive(Debug, Args)]
pub struct ContextInspectArgs {
    #[command(flatten)]
    options: InspectOptions,
    /// Names of contexts; default: the current one
    #[arg(value_name = "CONTEXT")]
    contexts: Vec<String>,
}

/// Arguments of `keyhole context rm`.
#[derive(Debug, Args)]
pub struct ContextRmArgs {
    /// Remove the current context too
    #[arg(short, long)]
    force: bool,
    /// Names of the contexts
    #[arg(required = true, value_name = "CONTEXT")]
    contexts: Vec<String>,
}

impl ContextCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let contexts = ContextStore::open(global)?;
        match self {
            Self::Create(create) => create.run(&contexts, console),
            Self::Ls(options) => list(&contexts, &options, console),
            Self::Show => console.line(&contexts.selected_name()?),
            Self::Use(chosen) => {
                contexts.set_current(&chosen.name)?;
                let option = match (&global.host, &global.context) {
                    (Some(_), _) => Some("--host or KEYHOLE_HOST"),
                    (None, Some(_)) => Some("--context or KEYHOLE_CONTEXT"),
                    (None, None) => None,
                };
                if let Some(option) = option {
                    console.warn(&format!("{option} is set, and overrides the context in use"));
                }
                console.line(&chosen.name)
            }
            Self::Update(ContextUpdateArgs { name, managers }) => {
                keyhole_terminal::value::protect_process()?;
                let context = contexts.set_managers(&name, managers).await?;
                console.line(&format!("{name}: {}", context.bundle.describe_managers()))
            }
            Self::Inspect(inspect) => inspect.run(&contexts, console),
            Self::Rm(rm) => rm.run(&contexts, console),
        }
    }
}

impl ContextCreateArgs {
    fn run(self, contexts: &ContextStore, console: &mut Console) -> Result<(), Failure> {
        keyhole_terminal::value::protect_process()?;
        let mut bundle = if self.from.as_os_str() == "-" {
            CredentialBundle::read_from(std::io::stdin(), "standard input")?
        } else {
            CredentialBundle::read(&self.from)?
        };
        if !self.managers.is_empty() {
            bundle.managers = self.managers;
            bundle.managers_given = true;
        }
        bundle.description = self.description;
        bundle.tls().map_err(|reason| {
            Failure::new(format!("cannot use {}: {reason}", self.from.display()))
        })?;
        contexts.create(&self.name, &bundle)?;
        // Beside a manager, commands have to keep using its socket.
        if (contexts.names()?.len() == 1 && !has_manager()) || contexts.job_must_choose()? {
            contexts.set_current(&self.name)?;
        } else {
            console.note(&format!("Use it with 'keyhole context use {}'.", self.name));
        }
        console.line(&self.name)
    }
}

/// One row of `keyhole context ls`.
struct ContextRow {
    name: String,
    current: bool,
    /// The context's file, or the error if the file cannot be read. `None` for the default context,
    /// which has no file.
    bundle: Option<Result<CredentialBundle, Failure>>,
}

fn list(
    contexts: &ContextStore,
    options: &ListOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let current = contexts.selected_name()?;
    let default =
        ContextRow { name: DEFAULT.to_owned(), current: current == DEFAULT, bundle: None };
    let stored = contexts.names()?.into_iter().map(|name| ContextRow {
        current: name == current,
        bundle: Some(contexts.read(&name).map(|context| context.bundle)),
        name,
    });
    let mut entries: Vec<ContextRow> = std::iter::once(default).chain(stored).collect();
    entries.retain(|entry| {
        let subject =
            FilterSubject { id: &entry.name, name: &entry.name, labels: None, properties: &[] };
        Filter::matches(&options.filters, &subject)
    });
    let now = console.now();
    let rows: Vec<_> = entries.iter().map(|entry| row(entry, now)).collect();
    console.print(&listing.show(&rows)?)
}

fn row(entry: &ContextRow, now: u64) -> Datum {
    let star = if entry.current { " *" } else { "" };
    let (readable, error) = match &entry.bundle {
        None => (None, String::new()),
        Some(Ok(bundle)) => (Some(bundle), String::new()),
        Some(Err(failure)) => (None, failure.to_string()),
    };
    let endpoint = match (&entry.bundle, readable) {
        (None, _) => MANAGER_HOST.to_owned(),
        (_, Some(bundle)) => bundle.managers.join(","),
        _ => String::new(),
    };
    let text = |field: fn(&CredentialBundle) -> &str| readable.map(field).unwrap_or_default();
    let description = match &entry.bundle {
        None => "This machine's manager",
        Some(_) => text(|bundle| &bundle.description),
    };
    let expires =
        readable.map_or(String::new(), |bundle| time::until(certificate_expiry(bundle), now));
    Datum::Record(vec![
        ("ID", cell(&entry.name)),
        ("Name", cell(&format!("{}{star}", entry.name))),
        ("Description", cell(description)),
        ("Endpoint", cell(&endpoint)),
        ("Operator", cell(text(|bundle| &bundle.operator))),
        ("Role", cell(text(|bundle| &bundle.role))),
        ("Expires", expires.into()),
        ("Current", entry.current.to_string().into()),
        ("Error", cell(&error)),
    ])
}

/// When the operator's certificate expires, in nanoseconds since 1970-01-01 UTC. 0 if the
/// certificate cannot be read.
fn certificate_expiry(bundle: &CredentialBundle) -> u64 {
    bundle
        .identity()
        .map_or(0, |identity| identity.subject().not_after.saturating_mul(1_000_000_000))
}

impl ContextInspectArgs {
    fn run(self, contexts: &ContextStore, console: &mut Console) -> Result<(), Failure> {
        let inspection = InspectFormat::new(&self.options)?;
        let names =
            if self.contexts.is_empty() { vec![contexts.selected_name()?] } else { self.contexts };
        let current = contexts.selected_name()?;
        let mut found = Vec::new();
        for name in names {
            let bundle = match name.as_str() {
                DEFAULT => None,
                stored => Some(contexts.read(stored)?.bundle),
            };
            found.push(InspectedContext { current: name == current, name, bundle });
        }
        let now = console.now();
        console.print(&inspection.show(&found, datum, |found| pretty(found, now))?)
    }
}

struct InspectedContext {
    name: String,
    current: bool,
    /// `None` for the default context.
    bundle: Option<CredentialBundle>,
}

fn datum(InspectedContext { name, current, bundle }: &InspectedContext) -> Datum {
    let list = |texts: &[String]| Datum::List(texts.iter().map(Into::into).collect());
    let mut fields = vec![("Name", name.into()), ("Current", (*current).into())];
    match bundle {
        None => fields.push(("Host", MANAGER_HOST.into())),
        Some(bundle) => fields.extend([
            ("Description", (&bundle.description).into()),
            ("Cluster", (&bundle.cluster).into()),
            ("Managers", list(&bundle.managers)),
            ("Operator", (&bundle.operator).into()),
            ("OperatorID", (&bundle.id).into()),
            ("Role", (&bundle.role).into()),
            ("Secrets", list(&bundle.secrets)),
            ("Services", list(&bundle.services)),
            ("ExpiresAt", Datum::time(certificate_expiry(bundle))),
        ]),
    }
    Datum::Record(fields)
}

fn pretty(InspectedContext { name, bundle, .. }: &InspectedContext, now: u64) -> String {
    let Some(bundle) = bundle else {
        return pretty_lines(&[("Name", name.clone()), ("Host", MANAGER_HOST.to_owned())]);
    };
    pretty_lines(&[
        ("Name", name.clone()),
        ("Description", bundle.description.clone()),
        ("Cluster", bundle.cluster.clone()),
        ("Managers", bundle.managers.join(", ")),
        ("Operator", format!("{} ({})", bundle.operator, bundle.id)),
        ("Role", bundle.role.clone()),
        ("Secrets", bundle.secrets.join(", ")),
        ("Services", bundle.services.join(", ")),
        ("Expires", time::until(certificate_expiry(bundle), now)),
    ])
}

impl ContextRmArgs {
    fn run(self, contexts: &ContextStore, console: &mut Console) -> Result<(), Failure> {
        let current = contexts.current()?;
        let effective = contexts.selected_name()?;
        let mut outcome = Ok(());
        for name in &self.contexts {
            // An only context may be current although nobody has selected it.
            let is_protected = !self.force && contexts.names()?.len() > 1;
            let removed = if [&current, &effective].contains(&name) && is_protected {
                Err(Failure::new(format!(
                    "context {name} is in use; select another context first, or give --force"
                )))
            } else {
                contexts.remove(name)
            };
            match removed {
                Ok(()) => contexts.deselect(name).and(console.line(name))?,
                Err(failure) => {
                    console.report(&failure.about(name), 1);
                    outcome = Err(Failure::reported());
                }
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{self, Write};
    use std::os::unix::fs::MetadataExt;
    use std::sync::{Arc, Mutex};

    use clap::{CommandFactory, FromArgMatches};
    use keyhole_client::bundle::NewCredentialsFile;
    use tempfile::TempDir;

    use super::*;
    use crate::{OperatorRequest, SecretCommand};

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        global: GlobalOptions,
        #[command(subcommand)]
        command: Command,
    }

    #[derive(Subcommand)]
    enum Command {
        #[command(subcommand)]
        Context(ContextCommand),
        #[command(subcommand)]
        Secret(SecretCommand),
    }

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// A home directory with `ann.toml`, the credentials file of an operator. The operator's
    /// certificate expires one day after the time on the clock of these tests.
    fn home() -> TempDir {
        let home = tempfile::tempdir().unwrap();
        let mut file = NewCredentialsFile::create(&home.path().join("ann.toml")).unwrap();
        file.write(&keyhole_client::testing::bundle("ann", 4_000_086_400)).unwrap();
        file.keep();
        home
    }

    fn keyhole(home: &TempDir, args: &[&str]) -> Result<String, String> {
        let dir = home.path().join("contexts").display().to_string();
        let argv = ["keyhole", "--context-dir", &dir].into_iter().chain(args.iter().copied());
        let matches = Cli::command().try_get_matches_from(argv).unwrap();
        let mut cli = Cli::from_arg_matches(&matches).unwrap();
        cli.global.choose_manager(&matches).map_err(|failure| failure.to_string())?;
        let out = Captured::default();
        let err = Captured::default();
        let now = || 4_000_000_000_000_000_000;
        let mut console = Console::with_streams(Box::new(out.clone()), Box::new(err.clone()), now);
        let request = match cli.command {
            Command::Context(context) => OperatorRequest::Context(context),
            Command::Secret(secret) => OperatorRequest::Secret(secret),
        };
        let outcome = request.run(&cli.global, &mut console);
        let text =
            |captured: &Captured| String::from_utf8(captured.0.lock().unwrap().clone()).unwrap();
        match outcome {
            Ok(()) => Ok(text(&out)),
            Err(failure) => Err(format!("{}{failure}", text(&err))),
        }
    }

    fn create(home: &TempDir, name: &str) -> Result<String, String> {
        let from = home.path().join("ann.toml").display().to_string();
        keyhole(home, &["context", "create", name, "--from", &from, "--description", "the shop"])
    }

    #[test]
    fn contexts_are_created_selected_listed_and_removed() {
        let home = home();
        let no_context = "NAME        DESCRIPTION             KEYHOLE ENDPOINT                    OPERATOR   \
                          EXPIRES   ERROR\n\
                          default *   This machine's manager   unix:///run/keyhole/manager.sock";
        let squeeze = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(squeeze(&keyhole(&home, &["context", "ls"]).unwrap()), squeeze(no_context));
        assert_eq!(create(&home, "prod").unwrap(), "prod\n");
        let file = home.path().join("contexts/prod/operator.toml");
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(file.parent().unwrap()).unwrap().mode() & 0o777, 0o700);
        assert_eq!(create(&home, "prod").unwrap_err(), "context prod already exists");
        assert!(create(&home, "default").unwrap_err().contains("is built in"));
        assert!(create(&home, "../x").unwrap_err().contains("invalid context name"));
        let meant = ["--context", "prod", "context", "show"];
        assert_eq!(keyhole(&home, &meant).unwrap(), "prod\n", "commands go there");
        assert_eq!(keyhole(&home, &["context", "use", "prod"]).unwrap(), "prod\n");
        assert_eq!(keyhole(&home, &["context", "show"]).unwrap(), "prod\n");
        assert_eq!(
            keyhole(&home, &["--host", "tcp://x:1", "context", "show"]).unwrap(),
            "default\n"
        );
        let row =
            ["context", "ls", "--format", "{{.Name}}|{{.Endpoint}}|{{.Operator}}|{{.Expires}}"];
        assert_eq!(
            keyhole(&home, &row).unwrap(),
            "default|unix:///run/keyhole/manager.sock||\nprod *|127.0.0.1:1,127.0.0.1:2|ann|in 24 hours\n"
        );
        let inspect =
            ["context", "inspect", "--format", "{{.Name}} {{.Role}} {{.Managers}} {{.Secrets}}"];
        assert_eq!(
            keyhole(&home, &inspect).unwrap(),
            "prod writer [127.0.0.1:1 127.0.0.1:2] [web-*]\n"
        );
        let all = keyhole(&home, &["context", "inspect"]).unwrap();
        assert!(!all.contains("PRIVATE") && !all.contains("BEGIN"), "no key: {all}");
        let all: serde_json::Value = serde_json::from_str(&all).unwrap();
        for field in all[0].as_object().unwrap().keys() {
            assert!(super::INSPECT_HELP.contains(&format!(" .{field}")), "{field}");
        }
        create(&home, "test").unwrap();
        let used = keyhole(&home, &["context", "rm", "prod"]).unwrap_err();
        assert!(used.contains("in use"), "{used}");
        assert_eq!(keyhole(&home, &["context", "rm", "--force", "prod"]).unwrap(), "prod\n");
        assert_eq!(keyhole(&home, &["context", "show"]).unwrap(), "default\n");
        assert!(keyhole(&home, &["context", "use", "prod"]).unwrap_err().contains("not found"));
    }

    #[test]
    fn options_override_the_current_context() {
        let home = home();
        create(&home, "prod").unwrap();
        keyhole(&home, &["context", "use", "prod"]).unwrap();
        let ls = ["secret", "ls"];
        let with = |args: &[&str]| keyhole(&home, &[args, &ls].concat()).unwrap_err();
        assert!(
            with(&[]).contains("no manager of context prod is available: 127.0.0.1:1: "),
            "{}",
            with(&[])
        );
        assert!(with(&["--context", "test"]).contains("context test not found"));
        assert!(with(&["--host", "unix:///nonexistent"]).contains("unix:///nonexistent"));
        let both = with(&["--host", "unix:///nonexistent", "--context", "prod"]);
        assert!(both.contains("--host and --context both select"), "{both}");
        // The default context is this machine's socket, where a real manager may listen.
        let dir = home.path().join("contexts").display().to_string();
        let argv = ["keyhole", "--context-dir", &dir, "--context", "default", "secret", "ls"];
        let matches = Cli::command().try_get_matches_from(argv).unwrap();
        let mut cli = Cli::from_arg_matches(&matches).unwrap();
        cli.global.choose_manager(&matches).unwrap();
        assert!(cli.global.host.is_none());
        assert_eq!(keyhole_client::options::host::MANAGER_SOCKET, "/run/keyhole/manager.sock");
        assert!(ContextStore::selected_context(&cli.global).unwrap().is_none());
    }

    #[test]
    fn an_expired_certificate_is_reported_with_the_remedy() {
        let home = home();
        let path = home.path().join("old.toml");
        let mut file = NewCredentialsFile::create(&path).unwrap();
        file.write(&keyhole_client::testing::bundle("ann", 1_000_000_000)).unwrap();
        file.keep();
        let path = path.display().to_string();
        keyhole(&home, &["context", "create", "old", "--from", &path]).unwrap();
        let expired = keyhole(&home, &["--context", "old", "secret", "ls"]).unwrap_err();
        assert!(expired.contains("the certificate of context old expired"), "{expired}");
        assert!(expired.contains("remove operator ann and create it again"), "{expired}");
    }
}
