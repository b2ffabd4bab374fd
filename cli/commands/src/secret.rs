//! `keyhole secret`: the commands of `docker secret`, and more commands for versions.

pub(crate) mod advice;
mod apply;
pub(crate) mod canary;
mod change;
mod compare;
mod delivery;
mod generate;
mod import;
mod patience;
mod read_wait;
pub(crate) mod readers;
pub(crate) mod remedy;
mod remove;
mod renew;
mod restore;
mod rotate;
mod show;
pub(crate) mod status;
mod values;
mod witnesses;

pub(crate) use delivery::WaitOptions;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use keyhole_client::manager::{ManagerClient, failure_about};
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_domain::ValueForm;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_terminal::value::{self, ValueOptions};
use keyhole_wire::seal::InputPurpose;

use crate::audit::query;

/// The commands below `keyhole secret`.
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret from a file or standard input
    #[command(after_help = "Examples:\n  \
        keyhole secret create --generate db_password\n  \
        keyhole secret create --generate=hex:32 session_key   # 64 hex digits\n  \
        keyhole secret create -l env=prod tls_key ./key.pem\n  \
        keyhole secret create --expires 2099-01-02 api_token ./token")]
    Create(SecretCreateArgs),
    /// Replace the value of existing secrets, also in running tasks
    #[command(after_help = "Examples:\n  \
        keyhole secret rotate db_password ./new_password\n  \
        keyhole secret rotate --generate --wait api_key session_key  # each keeps its form\n  \
        keyhole secret rotate --canary db_password ./new_password   # in one task first\n  \
        keyhole secret rotate tls_cert=cert.pem tls_key=key.pem     # both in one step\n\n\
        Each rotation creates a new version, which tasks get when they next open the file. To \
        skip unchanged values or create missing secrets, use 'keyhole secret apply'.")]
    Rotate(rotate::SecretRotateArgs),
    /// Create missing secrets, and rotate those whose value differs
    #[command(after_help = "Examples:\n  \
        keyhole secret apply db_password ./password\n  \
        keyhole secret apply --generate=base64:32 session_key   # only if it is missing\n  \
        keyhole secret apply -l env=prod tls_cert=cert.pem tls_key=key.pem\n\n\
        Use this in scripts: unlike 'keyhole secret create' and 'keyhole secret rotate', it is \
        safe to repeat. It prints the outcome: created, rotated, new labels or unchanged.")]
    Apply(apply::SecretApplyArgs),
    /// Ask which stored version equals a value, without changing anything
    #[command(after_help = "Examples:\n  \
        keyhole secret compare db_password ./password\n  \
        pass show shop/db | keyhole secret compare --trim-newline db_password -\n\n\
        It prints the matching version and its services, and exits with 1 unless that is the \
        current one. It needs the role writer or admin, and the audit log records it.")]
    Compare(compare::SecretCompareArgs),
    /// Create secrets from a .env file, Vault, AWS, Kubernetes or SOPS
    #[command(after_help = "Examples:\n  \
        keyhole secret import --prefix shop. --env-file .env\n  \
        keyhole secret import --prefix shop. --from vault path=secret/shop --dry-run\n  \
        keyhole secret import --from aws path=prod/shop region=eu-west-1\n  \
        keyhole secret import --from kubernetes namespace=shop\n  \
        keyhole secret import --from sops path=secrets.yaml\n\n\
        This copies many values once. To keep syncing from an external store, see \
        docs/migrate/import-and-sync.md. To store a file as one secret, use 'keyhole secret apply'.")]
    Import(import::SecretImportArgs),
    /// Restore an earlier version, or promote or abort a canary
    #[command(after_help = "Examples:\n  \
        keyhole secret rollback db_password            # the previous version\n  \
        keyhole secret rollback db_password --to 3\n  \
        keyhole secret rollback site.crt=4 site.key=2  # both in one step")]
    Rollback(change::SecretRollbackArgs),
    /// Try the current version again, after a fallback or a pause
    #[command(after_help = "Examples:\n  \
        keyhole secret retry db_password\n  \
        keyhole secret retry --wait=read db_password")]
    Retry(change::SecretRetryArgs),
    /// Change a secret's labels, or stop syncing it from an external store
    #[command(after_help = "Examples:\n  \
        keyhole secret update --label-add env=prod --label-add owner=web db_password\n  \
        keyhole secret update --label-rm owner db_password\n\n\
        This never changes the value. To set a new value, use 'keyhole secret rotate'.")]
    Update(change::SecretUpdateArgs),
    /// List secrets
    #[command(
        visible_alias = "list",
        after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole secret ls -f label=env=prod\n  \
        keyhole secret ls -q -f name=db_\n  \
        keyhole secret ls -f unused=true   # no template has them, and no service in your scope\n  \
        keyhole secret ls --format 'table {{.Name}}\\t{{.Version}}'", &show::COLUMNS)
    )]
    Ls(keyhole_terminal::render::listing::ListOptions),
    /// Show everything about secrets except their values
    #[command(after_help = keyhole_terminal::help::object("Examples:\n  \
        keyhole secret inspect db_password\n  \
        keyhole secret inspect --format '{{.CurrentVersion}}' db_password\n  \
        keyhole secret inspect --format '{{json .Spec.Labels}}' db_password", show::datum))]
    Inspect(show::SecretInspectArgs),
    /// Remove secrets that no service uses
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  \
        keyhole secret rm old_password old_key\n  \
        keyhole secret rm $(keyhole secret ls -q -f label=env=test)\n  \
        keyhole secret rm --purge leaked_key"
    )]
    Rm(remove::SecretRmArgs),
    /// Bring back secrets that were removed in the last 7 days
    #[command(after_help = "Examples:\n  \
        keyhole secret ls -f removed=true\n  \
        keyhole secret restore db_password\n  \
        keyhole secret restore --name db_password.old db_password\n\n\
        A secret returns with its versions and labels, but without grants. Only an admin, or \
        whoever removed it, may restore it.")]
    Restore(restore::SecretRestoreArgs),
    /// List the versions of a secret
    #[command(after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole secret history db_password\n  \
        keyhole secret history -f pinned=yes --format '{{.Version}} {{.CreatedAt}}' db_password", &show::HISTORY))]
    History(show::SecretHistoryArgs),
    /// List the services, nodes and operators that can get a secret
    #[command(after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole secret access db_password\n  \
        keyhole secret access db_password --since 30d     # include revoked grants", &query::ACCESS))]
    Access(query::SecretAccessArgs),
    /// Show which task has which version of a secret
    #[command(after_help = keyhole_terminal::help::list("Examples:\n  \
        keyhole secret status db_password\n  \
        keyhole secret status -q -f state=outdated db_password   # ids of tasks with an old version\n\n\
        Use this to follow the rotation of one secret. For everything that needs attention, use \
        'keyhole status'; for the managers and keys, 'keyhole cluster status'; for this \
        machine's node, 'keyhole node status'.\n\n\
        States: current, outdated, unknown, behind, pending, unreachable, revoked. Only current \
        confirms that a task is up to date.", &status::COLUMNS))]
    Status(status::SecretStatusArgs),
}

/// Arguments of `keyhole secret create`.
#[derive(Debug, Args)]
pub struct SecretCreateArgs {
    /// Add a label
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
    #[command(flatten)]
    value: ValueOptions,
    #[command(flatten)]
    generate: generate::GenerateOption,
    #[command(flatten)]
    expiry: values::ExpiryOption,
    /// Accept a value that is marked as leaked for a removed secret of this name
    #[arg(long)]
    allow_leaked: bool,
    /// Name of the secret
    name: String,
    /// File with the value, or - for standard input
    file: Option<PathBuf>,
}

impl SecretCommand {
    /// Adds the subcommands to `secret`. For `create` and `rotate`, which must start fast, only the
    /// `typed` subcommand is built.
    pub fn augment_for(secret: clap::Command, typed: Option<&str>) -> clap::Command {
        match typed {
            Some("create") => {
                secret.subcommand(SecretCreateArgs::augment_args(clap::Command::new("create")))
            }
            Some("rotate") => secret
                .subcommand(rotate::SecretRotateArgs::augment_args(clap::Command::new("rotate"))),
            _ => Self::augment_subcommands(secret),
        }
    }

    /// Whether the command reads all input before it connects, and prints only after its last
    /// request. At a terminal, it may also ask a question.
    pub(crate) fn is_one_shot(&self) -> bool {
        match self {
            Self::Create(_) => true,
            Self::Rotate(rotate) => rotate.is_one_shot(),
            _ => false,
        }
    }

    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let outcome = match self {
            Self::Create(create) => create.run(global, console).await,
            Self::Retry(retry) => retry.run(global, console).await,
            Self::Rotate(rotate) => rotate.run(global, console).await,
            Self::Apply(apply) => apply.run(global, console).await,
            Self::Compare(compare) => compare.run(global, console).await,
            Self::Import(import) => import.run(global, console).await,
            Self::Rollback(rollback) => rollback.run(global, console).await.map_err(|failure| {
                remedy::if_not_found(failure, "to list versions: keyhole secret history SECRET")
            }),
            Self::Update(update) => update.run(global, console).await,
            Self::Ls(options) if restore::is_selected(&options.filters)? => {
                restore::list(&options, global, console).await
            }
            Self::Ls(options) => show::list(&options, global, console).await,
            Self::Inspect(inspect) => inspect.run(global, console).await,
            Self::Rm(rm) => rm.run(global, console).await,
            Self::Restore(restore) => restore.run(global, console).await,
            Self::Access(access) => access.run(global, console).await,
            Self::History(history) => history.run(global, console).await,
            Self::Status(status) => status.run(global, console).await,
        };
        let Err(failure) = outcome else { return Ok(()) };
        Err(remedy::suggest_secrets(remedy::suggest_prefixed(failure, global).await))
    }
}

impl SecretCreateArgs {
    async fn run(self, global: &GlobalOptions, console: &mut Console) -> Result<(), Failure> {
        value::protect_process()?;
        if self.name.contains('=') {
            return Err(Failure::new(
                "invalid secret name: it contains '='; a value is never passed as an argument",
            )
            .with_details(remedy::value_commands("create", "NAME")));
        }
        let mut labels = labels::to_map(&self.label)?;
        let expires_at = self.expiry.expires_at(console)?;
        let (name, value) = if let Some(form) = self.generate.form {
            let file = self.file.map(|file| file.display().to_string());
            let args = Vec::from_iter([self.name].into_iter().chain(file));
            labels.extend(form.map(ValueForm::label));
            (generate::parse_name(&args)?, value::generate(form)?)
        } else {
            let name = remedy::parse_name(&self.name)?;
            let file = self.file.ok_or_else(|| {
                Failure::usage(remedy::FILE_REQUIRED)
                    .with_details(remedy::value_commands("create", "NAME"))
            })?;
            (name, values::read_one("create", &self.name, &file, self.value, console)?)
        };
        let mut manager = ManagerClient::connect(global).await?;
        let recipient = manager.seal_recipient().await?;
        let request = v1::CreateSecretRequest {
            value: Some(recipient.seal(InputPurpose::Create, name.as_str(), &value)?),
            name: name.to_string(),
            labels,
            expires_at,
            allow_empty: self.value.allow_empty,
            consent: None,
        };
        drop(value);
        let consent = v1::Consent { allow_leaked: self.allow_leaked, ..Default::default() };
        let created = send_confirmed(console, consent, async |consent| {
            let request = v1::CreateSecretRequest { consent, ..request.clone() };
            manager.api.create_secret(request).await.map_err(failure_about(name.as_str()))
        })
        .await;
        let created =
            created.map_err(|failure| remedy::suggest_rotation(failure, &name))?.into_inner();
        console.line(&created.id)?;
        values::print_warnings(console, &[created]);
        Ok(())
    }
}
