//! `keyhole operator update`: moves the end of an access, or replaces an operator without a key in one step.

use std::time::Duration;

use clap::builder::Resettable::Reset;
use clap::{Arg, Args};
use keyhole_client::bundle::role_name;
use keyhole_client::contexts::ContextStore;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::shell_quote;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::confirm;

use super::issuer::{self, IssuerOptions};
use super::{Role, create_without_key, note_end};
use crate::expiry::Expiry;

/// Arguments of `keyhole operator update`.
#[derive(Debug, Args)]
#[command(mut_args(allow_alone))]
pub struct OperatorUpdateArgs {
    /// Name or id of the operator
    #[arg(id = "operators", value_name = "OPERATOR")]
    operator: String,
    /// New role
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Allow only secrets whose names match this pattern; '*' allows all
    #[arg(long, value_name = "PATTERN")]
    secrets: Vec<String>,
    /// Allow only services whose names match this pattern; '*' allows all
    #[arg(long, value_name = "PATTERN")]
    services: Vec<String>,
    /// End the access after this time from now, such as 30d, or never
    #[arg(long, value_name = "TIME")]
    expiry: Option<Expiry>,
    /// Change the operator of your own login without a question
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    login: IssuerOptions,
}

/// Lifts the conditions that the options of a login have in `operator create`.
fn allow_alone(arg: Arg) -> Arg {
    if arg.get_id() == "issuer" { arg.conflicts_with(Reset) } else { arg.requires(Reset) }
}

impl OperatorUpdateArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let found = manager.api.inspect_operator(object_request(&self.operator)).await;
        let old = found.map_err(failure_about(&self.operator))?.into_inner();
        let name = &old.name;
        let changes_rule = self.login != IssuerOptions::default();
        let changes_rights =
            self.role.is_some() || !self.secrets.is_empty() || !self.services.is_empty();
        if let Some(expiry) = self.expiry {
            if changes_rule || changes_rights {
                return Err(Failure::usage(
                    "--expiry goes alone; give the other options in a second command",
                ));
            }
            let request =
                v1::SetOperatorEndRequest { operator: old.id, access_seconds: expiry.seconds() };
            let changed =
                manager.api.set_operator_end(request).await.map_err(failure_about(name))?;
            note_end(Some(changed.get_ref()), console);
            return console.line(name);
        }
        if old.login.is_none() && changes_rule {
            return Err(Failure::new(format!(
                "operator {name} has no issuer; create another operator with --issuer, and then \
                 remove this one"
            )));
        }
        if old.login.is_none() && old.pods.is_none() {
            return Err(Failure::new(format!(
                "operator {name} has a key file, whose role and scope are fixed; replace the \
                 operator, whose user then removes their context, and creates it from the new file:"
            ))
            .with_details([
                format!("keyhole operator rm {name}"),
                self.create_command(&old, console.now()),
            ]));
        }

        if (changes_rule || changes_rights)
            && !self.force
            && own_login(global, std::slice::from_ref(&self.operator))?.is_some()
        {
            let risk = "so undoing a mistake would need another admin, or a manager's machine";
            if console.is_interactive() {
                confirm(console, &format!("You are logged in as {name}, {risk}."))?;
            } else {
                return Err(Failure::new(format!(
                    "you are logged in as {name}, {risk}; check the options, and add --force"
                )));
            }
        }
        let (secrets, services) = self.scope(&old);
        let request = v1::CreateOperatorRequest {
            name: name.clone(),
            role: self.role.map_or(old.role, |role| role.to_proto().into()),
            secrets,
            services,
            recipients: old.recipients,
            pods: old.pods,
            login: self.login.applied_to(old.login)?,
            replaces: Some(old.id),
            ..Default::default()
        };
        let claims = issuer::claims(&v1::OperatorInfo {
            login: request.login.clone(),
            ..Default::default()
        });
        create_without_key(&mut manager, request, console).await?;
        if changes_rule {
            console.note(&format!("Its claims are now: {}", claims.join(", ")));
        }
        console.note(&format!(
            "All sessions of {name} have ended, so its users have to log in again."
        ));
        Ok(())
    }

    /// The new patterns for secrets and for services.
    fn scope(&self, old: &v1::OperatorInfo) -> (Vec<String>, Vec<String>) {
        let services = patterns(self.services.clone(), old.services.clone());
        // Beside limited services, `*` has to be explicit.
        let secrets = if services.is_empty() || self.secrets.is_empty() {
            patterns(self.secrets.clone(), old.secrets.clone())
        } else {
            self.secrets.clone()
        };
        (secrets, services)
    }

    /// The command for an operator like `old`, with the changes.
    fn create_command(&self, old: &v1::OperatorInfo, now: u64) -> String {
        let name = &old.name;
        let role = role_name(self.role.map_or(old.role(), Role::to_proto));
        let mut command = format!("keyhole operator create {name} --role {role}");
        let (secrets, services) = self.scope(old);
        let lists =
            [("secrets", &secrets), ("services", &services), ("recipient", &old.recipients)];
        for (option, values) in lists {
            for value in values {
                command += &format!(" --{option} {}", shell_quote(value));
            }
        }
        if let Some(end) = old.ends_at {
            let hours = Duration::from_nanos(end.saturating_sub(now)).as_secs() / 3600;
            command += &format!(" --expiry {}h", hours.max(1));
        }
        command + &format!(" --out {name}.toml")
    }
}

fn patterns(given: Vec<String>, old: Vec<String>) -> Vec<String> {
    match &given[..] {
        [] => old,
        [only] if only == "*" => Vec::new(),
        _ => given,
    }
}

/// The name of the operator as which this command is logged in, if it is among these names and ids.
pub(super) fn own_login(
    global: &GlobalOptions,
    operators: &[String],
) -> Result<Option<String>, Failure> {
    let Some(context) = ContextStore::selected_context(global)? else { return Ok(None) };
    let own = &context.bundle;
    let is_listed = operators.contains(&own.operator) || operators.contains(&own.id);
    Ok((is_listed && own.subject.is_some()).then(|| own.operator.clone()))
}
