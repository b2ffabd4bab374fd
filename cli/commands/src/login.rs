//! `keyhole login`: exchanges an ID token for a short-lived certificate, and saves it as a context.
//!
//! Invariant: the token is never printed or saved, and a login never replaces a key file.

mod callback;
mod interactive;
mod target;
mod token;

use std::path::PathBuf;

use clap::Args;
use keyhole_client::bundle::CredentialBundle;
use keyhole_client::manager::object_request;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::host_and_port;
use keyhole_http::ProxySettings;
use keyhole_http::oidc::nonce_for;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::{printable, time};
use keyhole_terminal::value::protect_process;
use keyhole_wire::tls::certificate::key_and_csr;

use self::interactive::FlowOptions;
use self::target::{LoginContext, LoginTarget};

const EXAMPLES: &str = "Examples:\n  \
    keyhole login ops --managers keyhole.example.com:7070 --ca ca.crt\n  \
    keyhole login ops              # the next day\n\n\
    A pipeline's token comes from --token-file, KEYHOLE_ID_TOKEN, or GitHub Actions. Without one, \
    you log in through your browser.";

/// Arguments of `keyhole login`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LoginArgs {
    /// Name of the operator
    operator: String,
    /// Addresses of the managers, for the first login: HOST:PORT,HOST:PORT
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = host_and_port)]
    managers: Vec<String>,
    /// Refuse a cluster that asks for a token with another audience
    #[arg(long, value_name = "NAME")]
    audience: Option<String>,
    /// File with an ID token, or - for standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    flow: FlowOptions,
}

impl LoginArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        protect_process()?;
        let context = LoginContext::begin(global, &self.operator)?;
        self.log_in(global, &context, console).await.inspect_err(|_| context.fail())
    }

    async fn log_in(
        mut self,
        global: &GlobalOptions,
        context: &LoginContext,
        console: &mut Console,
    ) -> Result<(), Failure> {
        self.flow.port = self.flow.port.or_else(|| context.known()?.login_port);
        let target = LoginTarget::new(global, context.known(), self.managers)?;
        let settings = target
            .call(async |mut manager| {
                manager.get_login_settings(object_request(&self.operator)).await
            })
            .await?;
        if self.audience.is_some_and(|expected| expected != settings.audience) {
            return Err(Failure::new(format!(
                "this cluster asks for a token with the audience {:?}; check --managers and \
                 --audience",
                settings.audience
            )));
        }

        let (key, csr) = key_and_csr().map_err(Failure::new)?;
        if let Some(warning) = ProxySettings::from_env().warning {
            console.warn(&warning);
        }
        let given = token::find(self.token_file.as_deref(), &settings).await?;
        let is_interactive = given.is_none();
        let token = match given {
            Some(token) => token,
            None => {
                self.flow
                    .log_in(&settings, &nonce_for(&csr).map_err(Failure::new)?, console)
                    .await?
            }
        };
        let request = v1::ExchangeTokenRequest {
            operator: self.operator.clone(),
            token: token.reveal()?.to_owned(),
            csr: csr.into(),
            is_interactive,
            trusted_cas: target.trusted_cas().map(Into::into).collect(),
        };
        let issued = target
            .call(async |mut manager| manager.exchange_token(request.clone()).await)
            .await
            .map_err(|failure| token.explain(failure))?;

        let mut bundle = CredentialBundle::new(&issued, &key);
        let not_after = bundle.identity().map_err(Failure::new)?.subject().not_after;
        bundle.login_port = self.flow.port;
        target.keep_gateway(&mut bundle);
        context.save(&bundle, console)?;
        if let Some(warning) = &issued.warning {
            console.warn(warning);
        }
        let expiry = time::expiry(not_after.saturating_mul(1_000_000_000), console.now());
        console.line(&format!("{} as {}: {expiry}", printable(issued.subject()), self.operator))
    }
}
