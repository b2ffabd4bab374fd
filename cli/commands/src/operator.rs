//! `keyhole operator`: manages operators, who use the cluster from other machines with a
//! certificate of their own.
//!
//! Invariant: an operator's private key is generated here, and is written only to the operator's
//! credentials file.

mod issuer;
mod update;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use keyhole_client::bundle::{CredentialBundle, NewCredentialsFile, role_name};
use keyhole_client::contexts::{Context, ContextStore};
use keyhole_client::manager::{ManagerClient, failure_about, object_request, renew_certificate};
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::{Console, for_each};
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::confirm;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::filter::{Filter, FilterSubject};
use keyhole_terminal::render::inspect::{InspectFormat, InspectOptions, pretty_lines};
use keyhole_terminal::render::listing::{Columns, ListOptions, Listing, cell};
use keyhole_terminal::text::{natural, time};
use keyhole_terminal::value;
use keyhole_wire::tls::certificate::key_and_csr;

use crate::expiry::{self, Expiry};

/// An operator that is not used for this long loses its access.
const CERTIFICATE_SECONDS: u64 = 90 * 24 * 3600;
const MAX_CERTIFICATE_SECONDS: u64 = 366 * 24 * 3600;

static COLUMNS: Columns = Columns {
    headings: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Role", "ROLE"),
        ("Secrets", "SECRETS"),
        ("Services", "SERVICES"),
        ("Expires", "EXPIRES"),
        ("Ends", "ACCESS ENDS"),
        ("CreatedAt", "CREATED"),
    ],
    table: &["ID", "Name", "Role", "Secrets", "Services", "Expires", "Ends"],
    filters: &["id", "name", "names", "role"],
};

/// The commands below `keyhole operator`.
#[derive(Debug, Subcommand)]
pub enum OperatorCommand {
    /// Create an operator, with a credentials file or for logins
    #[command(after_help = "Examples:\n  \
        keyhole operator create ann --role admin --out ann.toml\n  \
        keyhole operator create ci --role writer --secrets 'web-*' --services web --expiry 30d \\\n    \
        --out ci.toml\n  \
        keyhole operator create ops --role admin --issuer https://id.example.com \\\n    \
        --audience keyhole-prod --claim groups=ops\n\n\
        Send the file to the operator over a private channel; the key in it is stored nowhere else. To import \
        it: keyhole context create NAME --from FILE")]
    Create(Box<OperatorCreateArgs>),
    /// Move the end of an operator's access, or change one for logins or pods and end its sessions
    #[command(after_help = "Examples:\n  \
        keyhole operator update ann --expiry 30d\n  \
        keyhole operator update ops                         # only ends the sessions\n  \
        keyhole operator update ops --claim groups=platform\n\n\
        A given option replaces all its earlier values, and the others stay. --issuer begins a new rule.")]
    Update(Box<update::OperatorUpdateArgs>),
    /// Renew the certificate of a context
    #[command(after_help = "Examples:\n  \
        keyhole operator renew\n  \
        keyhole --context prod operator renew\n\n\
        The context gets the cluster's current root CA too. A context that is in use also renews \
        itself once a day.")]
    Renew,
    /// List operators
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole operator ls\n  \
        keyhole operator ls -f role=admin --format '{{.Name}} {{.Expires}}'", &COLUMNS)
    )]
    Ls(ListOptions),
    /// Show details of operators
    #[command(after_help = keyhole_terminal::help::object("Examples:\n  \
        keyhole operator inspect ann\n  \
        keyhole operator inspect --format '{{.ExpiresAt}}' ann", datum))]
    Inspect(OperatorInspectArgs),
    /// Remove operators and close their connections immediately
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  \
        keyhole operator rm ann"
    )]
    Rm(OperatorRmArgs),
}

/// The role of an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    // May do everything
    Admin,
    // May change secrets and services
    Writer,
    // May only read
    Auditor,
    // May deliver new credentials of secrets with a source
    Rotator,
    // May make backups for its recipients
    Backup,
}

impl Role {
    fn to_proto(self) -> v1::OperatorRole {
        match self {
            Self::Admin => v1::OperatorRole::Admin,
            Self::Writer => v1::OperatorRole::Writer,
            Self::Auditor => v1::OperatorRole::Auditor,
            Self::Rotator => v1::OperatorRole::Rotator,
            Self::Backup => v1::OperatorRole::Backup,
        }
    }
}

/// Arguments of `keyhole operator create`.
#[derive(Debug, Args)]
pub struct OperatorCreateArgs {
    /// Name of the operator
    name: String,
    /// Role: admin has full access, writer changes secrets and services, auditor is read-only, rotator rotates credentials at their source, backup creates backups
    #[arg(long, value_enum)]
    role: Role,
    /// Allow only secrets whose names match this pattern: web-*, db_?
    #[arg(long, value_name = "PATTERN")]
    secrets: Vec<String>,
    /// Allow only services whose names match this pattern: web-*, db_?
    #[arg(long, value_name = "PATTERN")]
    services: Vec<String>,
    /// For the role backup: allow only backups for this age recipient; can be repeated
    #[arg(long, value_name = "AGE1...")]
    recipient: Vec<String>,
    /// End the access after this time, such as 30d [default: never, while it is used within 90 days]
    #[arg(long, value_name = "TIME")]
    expiry: Option<Expiry>,
    /// New file for the certificate and key; - for standard output
    #[arg(long, value_name = "FILE", required_unless_present_any = ["pods", "issuer"])]
    out: Option<PathBuf>,
    /// Let the pods of this service account log in with their tokens, instead of a key
    #[arg(long, value_name = "NAMESPACE/ACCOUNT", conflicts_with = "out")]
    pods: Option<String>,
    #[command(flatten)]
    login: issuer::IssuerOptions,
}

/// Arguments of `keyhole operator inspect`.
#[derive(Debug, Args)]
pub struct OperatorInspectArgs {
    #[command(flatten)]
    options: InspectOptions,
    /// Names or ids
    #[arg(required = true, value_name = "OPERATOR")]
    operators: Vec<String>,
}

/// Arguments of `keyhole operator rm`.
#[derive(Debug, Args)]
pub struct OperatorRmArgs {
    /// Do not ask before removing the operator of your own login
    #[arg(short, long)]
    force: bool,
    /// Names or ids
    #[arg(required = true, value_name = "OPERATOR")]
    operators: Vec<String>,
}

impl OperatorCommand {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        match self {
            Self::Create(create) => create.run(global, console).await,
            Self::Update(update) => update.run(global, console).await,
            Self::Renew => renew(global, console).await,
            Self::Ls(options) => list(&options, global, console).await,
            Self::Inspect(inspect) => inspect.run(global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
        }
    }
}

impl OperatorCreateArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        let mut manager = ManagerClient::connect(global).await?;
        let access_seconds = self.expiry.and_then(Expiry::seconds);
        let mut request = v1::CreateOperatorRequest {
            name: self.name.clone(),
            role: self.role.to_proto().into(),
            secrets: self.secrets,
            services: self.services,
            // A pipeline's stored file is never renewed, so its certificate should last until the end.
            seconds: access_seconds
                .unwrap_or(0)
                .clamp(CERTIFICATE_SECONDS, MAX_CERTIFICATE_SECONDS),
            access_seconds,
            csr: Default::default(),
            pods: self.pods,
            login: self.login.applied_to(None)?,
            replaces: None,
            recipients: self.recipient,
        };
        let Some(out) = self.out else {
            return create_without_key(&mut manager, request, console).await;
        };

        let is_piped = out.as_os_str() == "-";
        if is_piped && std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            return Err(Failure::usage(
                "--out - would print the operator's private key to the terminal; redirect the \
                 output to a file",
            ));
        }
        let file = if is_piped { None } else { Some(NewCredentialsFile::create(&out)?) };

        let (key, csr) = key_and_csr().map_err(Failure::new)?;
        request.csr = csr.into();
        let created = manager
            .api
            .create_operator(request)
            .await
            .map_err(failure_about(&self.name))?
            .into_inner();

        note_end(created.operator.as_ref(), console);
        let bundle = CredentialBundle::new(&created, &key);
        let Some(mut file) = file else { return console.print(&bundle.to_text()?) };
        file.write(&bundle).map_err(|failure| {
            Failure::new(format!(
                "{failure}; operator {0} was created but cannot be used: remove it with 'keyhole operator rm {0}'",
                self.name
            ))
        })?;
        file.keep();
        console.hint(&format!(
            "{} contains the operator's private key. The operator imports it with 'keyhole \
             context create NAME --from {}'.",
            out.display(),
            out.display()
        ));
        console.line(&created.operator.unwrap_or_default().id)
    }
}

/// Creates an operator without a key, as whom people, pipelines or pods log in with their tokens.
async fn create_without_key(
    manager: &mut ManagerClient,
    request: v1::CreateOperatorRequest,
    console: &mut Console,
) -> Result<(), Failure> {
    let name = request.name.clone();
    let created = manager.api.create_operator(request).await.map_err(failure_about(&name))?;
    if let Some(warning) = &created.get_ref().warning {
        console.warn(warning);
    }
    note_end(created.get_ref().operator.as_ref(), console);
    console.line(&created.into_inner().operator.unwrap_or_default().id)
}

fn note_end(operator: Option<&v1::OperatorInfo>, console: &mut Console) {
    if let Some(v1::OperatorInfo { name, ends_at: Some(end), .. }) = operator {
        console.note(&format!(
            "The access of {name} ends on {}.",
            expiry::describe(*end, console.now())
        ));
    }
}

async fn renew(global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
    value::protect_process()?;
    let context = ContextStore::selected_context(global)?.ok_or_else(|| {
        Failure::usage(
            "no context is selected, so there is no certificate to renew; select one \
            with --context",
        )
    })?;
    let (context, expires_at) = renew_context(global, context).await?;
    let expiry = time::expiry(expires_at, console.now());
    console.line(&format!("{}: {expiry}", context.name))
}

/// Renews the certificate of a context. Returns the new context, and the time when the new
/// certificate expires, in nanoseconds since 1970.
///
/// If the root CA has changed, the certificate is renewed twice. The second request uses a
/// connection with the new certificate, so that a cluster below level 4 sees that this operator no
/// longer needs the previous CA.
pub(crate) async fn renew_context(
    global: &GlobalOptions,
    context: Context,
) -> Result<(Context, u64), Failure> {
    let (updated, expires_at) = renew_once(global, &context).await?;
    if updated.bundle.has_same_ca(&context.bundle) {
        Ok((updated, expires_at))
    } else {
        renew_once(global, &updated).await
    }
}

async fn renew_once(global: &GlobalOptions, context: &Context) -> Result<(Context, u64), Failure> {
    let (context, expires_at) = renew_certificate(context, Some(context.is_lasting())).await?;
    ContextStore::open(global)?.replace(&context)?;
    Ok((context, expires_at))
}

/// The patterns for a table. No pattern means that all names are allowed.
fn patterns(patterns: &[String]) -> String {
    match patterns {
        [] => "*".to_owned(),
        some => some.join(","),
    }
}

async fn list(
    options: &ListOptions,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let listing = Listing::new(&COLUMNS, options)?;
    let mut manager = ManagerClient::connect(global).await?;
    let found = manager.api.list_operators(v1::ListRequest {}).await?.into_inner();
    let mut operators = found.operators;
    operators.retain(|operator| {
        let subject = FilterSubject {
            id: &operator.id,
            name: &operator.name,
            labels: None,
            properties: &[("role", role_name(operator.role()))],
        };
        Filter::matches(&options.filters, &subject)
    });
    operators.sort_by(|a, b| natural::compare(&a.name, &b.name));
    let now = console.now();
    let rows: Vec<_> = operators.iter().map(|operator| row(operator, now)).collect();
    console.print(&listing.show(&rows)?)
}

fn row(operator: &v1::OperatorInfo, now: u64) -> Datum {
    Datum::Record(vec![
        ("ID", cell(&operator.id)),
        ("Name", cell(&operator.name)),
        ("Role", role_name(operator.role()).into()),
        ("Secrets", cell(&patterns(&operator.secrets))),
        ("Services", cell(&patterns(&operator.services))),
        (
            "Expires",
            if operator.ends_at.is_none() && (operator.pods.is_some() || operator.login.is_some()) {
                "Never".into()
            } else {
                time::until(operator.expires_at, now).into()
            },
        ),
        ("Ends", operator.ends_at.map_or("Never".to_owned(), |end| time::until(end, now)).into()),
        ("CreatedAt", time::ago(operator.created_at, now).into()),
    ])
}

impl OperatorInspectArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        let inspection = InspectFormat::new(&self.options)?;
        let mut manager = ManagerClient::connect(global).await?;
        let fetch = async |_: &mut Console, name: &str| {
            Ok(manager.api.inspect_operator(object_request(name)).await?.into_inner())
        };
        let (found, outcome) = for_each(console, &self.operators, fetch).await;
        let now = console.now();
        console.print(&inspection.show(&found, datum, |operator| pretty(operator, now))?)?;
        outcome
    }
}

fn datum(operator: &v1::OperatorInfo) -> Datum {
    let list = |texts: &[String]| Datum::List(texts.iter().map(Into::into).collect());
    Datum::Record(vec![
        ("ID", (&operator.id).into()),
        ("Name", (&operator.name).into()),
        ("Role", role_name(operator.role()).into()),
        ("Secrets", list(&operator.secrets)),
        ("Services", list(&operator.services)),
        ("CreatedAt", Datum::time(operator.created_at)),
        ("ExpiresAt", Datum::time(operator.expires_at)),
        ("EndsAt", operator.ends_at.map_or(Datum::Null, Datum::time)),
        ("CertificateSeconds", operator.seconds.into()),
        ("Recipients", list(&operator.recipients)),
        ("Pods", list(operator.pods.as_slice())),
        ("Issuer", issuer::settings(operator).map_or("", |login| &login.issuer).into()),
        ("Audience", issuer::settings(operator).map_or("", |login| &login.audience).into()),
        ("Claims", list(&issuer::claims(operator))),
    ])
}

fn pretty(operator: &v1::OperatorInfo, now: u64) -> String {
    let lifetime = Duration::from_secs(operator.seconds);
    pretty_lines(&[
        ("ID", operator.id.clone()),
        ("Name", operator.name.clone()),
        ("Role", role_name(operator.role()).to_owned()),
        ("Secrets", patterns(&operator.secrets)),
        ("Services", patterns(&operator.services)),
        ("Created at", time::rfc3339(operator.created_at)),
        (
            "Access ends",
            operator.ends_at.map_or("never".to_owned(), |end| expiry::describe(end, now)),
        ),
        ("Certificates", format!("valid for {}", humantime::format_duration(lifetime))),
        match (&operator.pods, issuer::settings(operator)) {
            (Some(pods), _) => ("Pods", pods.clone()),
            (_, Some(settings)) => {
                ("Logins", issuer::describe(settings, &issuer::claims(operator)))
            }
            (None, None) => ("Newest", time::expiry(operator.expires_at, now)),
        },
    ])
}

impl OperatorRmArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        if let Some(own) = update::own_login(global, &self.operators)?
            && !self.force
            && console.is_interactive()
        {
            let question = format!(
                "You are logged in as {own}, so you cannot create it again, and its users are locked \
                 out. 'keyhole operator update {own}' only ends its sessions, or changes it."
            );
            confirm(console, &question)?;
        }
        let mut manager = ManagerClient::connect(global).await?;
        let remove = async |console: &mut Console, name: &str| {
            let removed = manager.api.remove_operator(object_request(name)).await?.into_inner();
            console.note(&format!(
                "To list the values that this operator may know: keyhole audit exposed --operator \
                 {}",
                // Unlike the id, the name includes the operators that this one has replaced.
                removed.name
            ));
            console.line(&removed.name)
        };
        let (_, outcome) = for_each(console, &self.operators, remove).await;
        outcome
    }
}
