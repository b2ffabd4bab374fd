//! `keyhole service`: grants secrets to the tasks of a service, as files. It also sets which nodes
//! may run the service.

mod apply;
mod change;
pub(crate) mod file;
mod grant_edits;
mod show;
mod window;

use clap::{Args, Subcommand};
use keyhole_client::manager::{ManagerClient, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::{Constraint, GrantSpec};
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::task_table::{PsOptions, TaskTable};

use super::secret::remedy::{suggest_secrets, suggest_services};

/// The commands below `keyhole service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service that may read secrets
    #[command(after_help = "Examples:\n  \
        keyhole service create web --secret db_password\n  \
        keyhole service create --name web --constraint node.labels.zone==eu \\\n    \
        --secret source=tls_key,target=tls/key.pem,uid=33,gid=33,mode=0400\n  \
        keyhole service create proxy --secret tls_key --on-rotate signal:HUP\n  \
        keyhole service create old --secret source=db_password,version=3     # stays at version 3")]
    Create(change::ServiceCreateArgs),
    /// Change a service; running tasks get the change immediately
    #[command(after_help = "Examples:\n  \
        keyhole service update web --secret-add source=api_key,mode=0400\n  \
        keyhole service update web --secret-rm api_key\n  \
        keyhole service update web --node-add web-2\n  \
        keyhole service update web --label-add tier=front --label-rm old")]
    Update(change::ServiceUpdateArgs),
    /// Create and update services from a file, atomically
    #[command(after_help = "Examples:\n  \
        keyhole service apply -f services.toml --dry-run\n  \
        keyhole service apply -f services.toml --prune")]
    Apply(apply::ServiceApplyArgs),
    /// Print services as a file for 'service apply'
    #[command(after_help = "Examples:\n  \
        keyhole service export > services.toml\n  \
        keyhole service export web api")]
    Export(apply::ServiceExportArgs),
    /// Undo the last update of a service
    #[command(after_help = "Examples:\n  \
        keyhole service rollback web     # a second rollback undoes the first")]
    Rollback(change::ServiceRollbackArgs),
    /// Let running tasks open their files that have window=
    #[command(after_help = "Examples:\n  \
        keyhole service open-window nginx && docker kill -s HUP nginx\n\n\
        Without an operator's login, root on a node can use 'keyhole task open-window'.")]
    OpenWindow(window::OpenWindowArgs),
    /// List services
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole service ls\n  \
        keyhole service ls -f label=tier=front --format 'table {{.Name}}\\t{{.Tasks}}'", &show::COLUMNS)
    )]
    Ls(keyhole_terminal::render::listing::ListOptions),
    /// Show everything about services
    #[command(after_help = keyhole_terminal::help::object("Examples:\n  \
        keyhole service inspect --pretty web\n  \
        keyhole service inspect \\\n    \
        --format '{{range .Spec.Secrets}}{{println .SecretName .File.Name}}{{end}}' web", show::datum))]
    Inspect(show::ServiceInspectArgs),
    /// List the tasks of services
    #[command(after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole service ps web\n  \
        keyhole service ps --no-trunc -f desired-state=running web api", &keyhole_terminal::task_table::COLUMNS))]
    Ps(ServicePsArgs),
    /// Remove services; their tasks lose their files
    #[command(visible_alias = "remove", after_help = "Examples:\n  keyhole service rm web api")]
    Rm(ServiceRmArgs),
}

/// Arguments of `keyhole service ps`.
#[derive(Debug, Args)]
pub struct ServicePsArgs {
    #[command(flatten)]
    options: PsOptions,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Arguments of `keyhole service rm`.
#[derive(Debug, Args)]
pub struct ServiceRmArgs {
    /// Do not ask for confirmation if running tasks would lose their files
    #[arg(short, long)]
    force: bool,
    /// Names or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

impl ServiceCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Create(create) => create.run(global, console).await.map_err(suggest_secrets),
            Self::Update(update) => update.run(global, console).await.map_err(suggest_services),
            Self::Apply(apply) => apply.run(global, console).await,
            Self::Export(export) => export.run(global, console).await.map_err(suggest_services),
            Self::Rollback(rollback) => {
                rollback.run(global, console).await.map_err(suggest_services)
            }
            Self::OpenWindow(open) => open.run(global, console).await.map_err(suggest_services),
            Self::Ls(options) => show::list(&options, global, console).await,
            Self::Inspect(inspect) => inspect.run(global, console).await,
            Self::Ps(ps) => ps.run(global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
        }
    }
}

impl ServicePsArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let table = TaskTable::new(&self.options)?;
        let mut manager = ManagerClient::connect(global).await?;
        let fetch = async |_: &mut Console, name: &str| {
            Ok(manager
                .api
                .service_tasks(object_request(name))
                .await
                .map_err(suggest_services)?
                .into_inner()
                .tasks)
        };
        let (found, outcome) = for_each(console, &self.services, fetch).await;
        if outcome.is_ok() || !found.is_empty() {
            console.print(&table.show(found.concat(), console.now())?)?;
        }
        outcome
    }
}

impl ServiceRmArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let mut send = async |name: &str, ask: bool| {
            let ask_about = if ask { self.services.clone() } else { Vec::new() };
            let request = v1::RemoveServiceRequest { object: name.to_owned(), ask_about };
            manager.api.remove_service(request).await.map_err(suggest_services)
        };
        // The first request asks about all services. Only a "no" spares the others.
        let asks = |consent: v1::Consent| consent.is_interactive && !consent.force;
        let send_first =
            async |consent: Option<_>| match send(&self.services[0], consent.is_some_and(asks))
                .await
            {
                Err(failure) if failure.question().is_some() => Err(failure),
                outcome => Ok(Some(outcome)),
            };
        let consent = v1::Consent { force: self.force, ..Default::default() };
        let mut first = send_confirmed(console, consent, send_first).await?;
        let remove = async |console: &mut Console, name: &str| {
            let removed = match first.take() {
                Some(outcome) => outcome?.into_inner(),
                None => send(name, false).await?.into_inner(),
            };
            removed.warnings.iter().for_each(|warning| console.warn(warning));
            console.line(&removed.name)
        };
        let (_, outcome) = for_each(console, &self.services, remove).await;
        outcome
    }
}

fn parse_grants(specs: &[String]) -> Result<Vec<v1::GrantInput>, Failure> {
    specs.iter().map(|text| parse_grant(text)).collect()
}

fn parse_grant(text: &str) -> Result<v1::GrantInput, Failure> {
    let spec: GrantSpec = text.parse().map_err(Failure::new)?;
    Ok(v1::GrantInput {
        source: spec.source.to_string(),
        field: spec.field,
        target: spec.target.to_string(),
        uid: spec.uid,
        gid: spec.gid,
        mode: spec.mode.bits().into(),
        pinned: spec.pinned.map_or(0, |version| version.get()),
        reads: spec.reads.to_record(),
        window: spec.window.map(keyhole_domain::Window::seconds),
        replaces: false,
        force_window: spec.force_window,
    })
}

fn parse_constraints(texts: &[String]) -> Result<Vec<String>, Failure> {
    texts.iter().map(|text| parse_constraint(text)).collect()
}

/// Returns the canonical form, so that `--constraint-rm` matches regardless of spacing.
fn parse_constraint(text: &str) -> Result<String, Failure> {
    Ok(text.parse::<Constraint>().map_err(Failure::new)?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_carry_every_field() {
        let specs =
            ["db".to_owned(), "source=k,target=a/b,uid=1,gid=2,mode=440,version=3".to_owned()];
        let grants = parse_grants(&specs).unwrap();
        assert_eq!((grants[0].target.as_str(), grants[0].mode, grants[0].pinned), ("db", 0o444, 0));
        let long = &grants[1];
        assert_eq!((long.source.as_str(), long.target.as_str()), ("k", "a/b"));
        assert_eq!((long.uid, long.gid, long.mode, long.pinned), (1, 2, 0o440, 3));
    }

    #[test]
    fn an_invalid_spec_is_rejected_with_its_field() {
        for (spec, word) in [
            ("source=db,colour=red", "colour"),
            ("source=db,mode=1777", "mode"),
            ("source=db,target=../x", ".."),
            ("", "source is required"),
        ] {
            let failure = parse_grants(&[spec.to_owned()]).unwrap_err();
            assert!(failure.to_string().contains(word), "{spec}: {failure}");
            assert_eq!(failure.exit_code(), 1);
        }
        let failure = parse_constraints(&["node.role==x".to_owned()]).unwrap_err();
        assert!(failure.to_string().contains("node.role"), "{failure}");
        assert_eq!(
            parse_constraints(&["node.labels.zone == eu".to_owned()]).unwrap(),
            ["node.labels.zone==eu"]
        );
    }
}
