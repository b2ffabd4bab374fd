//! Gets a person's ID token: through the browser with PKCE (RFC 7636), or with the device flow (RFC 8628).

use std::env;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use keyhole_http::BoxError;
use keyhole_http::oidc::{ProviderClient, ProviderMetadata};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::printable;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};

use super::callback::Callback;
use super::token::{IdToken, encode_form, with_query};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// RFC 8628's default interval, and its step after `slow_down`.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_SCOPES: [&str; 3] = ["email", "profile", "groups"];
const ONLY_PIPELINES: &str =
    "it has no login for people; give a token with --token-file or KEYHOLE_ID_TOKEN";

#[derive(Debug, Args)]
pub(super) struct FlowOptions {
    /// Log in on another device [default: if this machine has no browser]
    #[arg(long)]
    device: bool,
    /// Port on 127.0.0.1 for the browser's redirect [default: that of the last login, or any]
    #[arg(long, conflicts_with = "device")]
    pub(super) port: Option<u16>,
}

struct Flow<'a> {
    settings: &'a v1::LoginSettings,
    nonce: &'a str,
    provider: ProviderClient,
    metadata: ProviderMetadata,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Answer<T> {
    Refused { error: String, error_description: Option<String> },
    Granted(T),
}

#[derive(Deserialize)]
struct Tokens {
    id_token: IdToken,
}

#[derive(Deserialize)]
struct DeviceCodes {
    device_code: String,
    user_code: String,
    #[serde(alias = "verification_url")]
    verification_uri: String,
    interval: Option<u8>,
}

impl FlowOptions {
    pub(super) async fn log_in(
        &self,
        settings: &v1::LoginSettings,
        nonce: &str,
        console: &mut Console,
    ) -> Result<IdToken, Failure> {
        let login = async {
            let provider = ProviderClient::new(&settings.issuer_ca)?;
            let metadata = provider.discover(&settings.issuer).await?;
            let is_headless = browser().is_none() && self.port.is_none();
            let uses_device =
                self.device || (is_headless && metadata.device_authorization_endpoint.is_some());
            let flow = Flow { settings, nonce, provider, metadata };
            if uses_device {
                flow.on_device(console).await
            } else {
                flow.in_browser(self.port, console).await
            }
        };
        let outcome = timeout(LOGIN_TIMEOUT, login)
            .await
            .unwrap_or_else(|_| Err("nobody has confirmed it in 10 minutes".into()));
        outcome
            .map_err(|error| Failure::new(format!("cannot log in at {}: {error}", settings.issuer)))
    }
}

impl Flow<'_> {
    async fn in_browser(
        &self,
        port: Option<u16>,
        console: &mut Console,
    ) -> Result<IdToken, BoxError> {
        let endpoint = self
            .metadata
            .authorization_endpoint
            .as_deref()
            .filter(|url| url.starts_with("https://"))
            .ok_or(ONLY_PIPELINES)?;
        let verifier = random_text()?;
        let state = random_text()?;
        let mut callback = Callback::listen(port, state.clone()).await.map_err(|error| {
            format!("cannot listen on 127.0.0.1: {error}; choose another --port")
        })?;
        let url = with_query(
            endpoint,
            &[
                ("client_id", self.client_id()),
                ("response_type", "code"),
                ("scope", &self.scope()),
                ("redirect_uri", &callback.url),
                ("state", &state),
                ("nonce", self.nonce),
                ("code_challenge", &challenge(&verifier)),
                ("code_challenge_method", "S256"),
            ],
        );
        console.prompt(&format!("Log in with your browser:\n  {}\n", printable(&url)));
        if let Some(program) = browser() {
            // If it does not start, the person can still copy the address.
            let _ = Command::new(program)
                .arg(&url)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
        }

        let fields = callback.redirects.recv().await.ok_or("the local server has stopped")?;
        let Some(code) = fields.get("code") else {
            return Err(refusal(
                fields.get("error").map_or("no reason", String::as_str),
                fields.get("error_description"),
            ));
        };
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", &verifier),
            ("redirect_uri", &callback.url),
        ];
        Ok(self.request_token(&form).await?.granted()?.id_token)
    }

    async fn on_device(&self, console: &mut Console) -> Result<IdToken, BoxError> {
        let advice = "for a browser on another machine, use --port and forward it with 'ssh -L'";
        let endpoint = self
            .metadata
            .device_authorization_endpoint
            .as_deref()
            .ok_or_else(|| format!("it has no device flow; {advice}"))?;
        let (scope, verifier) = (self.scope(), random_text()?);
        let request = [("scope", scope.as_str()), ("nonce", self.nonce)];
        let mut form = vec![("grant_type", "urn:ietf:params:oauth:grant-type:device_code")];
        let mut answer = self.post(endpoint, &request).await?;
        // PKCE is no part of this flow, so a provider may refuse it. But Keycloak can demand it.
        if matches!(&answer, Answer::Refused { error, .. } if error == "invalid_request") {
            let pkce =
                [("code_challenge", &*challenge(&verifier)), ("code_challenge_method", "S256")];
            answer = self.post(endpoint, &[request, pkce].concat()).await?;
            form.push(("code_verifier", &verifier));
        }
        let codes: DeviceCodes = answer.granted().map_err(|error| {
            format!(
                "{error}; check that the operator's client id, by default its audience, may use \
                 the device flow, or, {advice}"
            )
        })?;
        console.prompt(&format!(
            "Open {} and enter the code {}\n",
            printable(&codes.verification_uri),
            printable(&codes.user_code)
        ));

        form.push(("device_code", &codes.device_code));
        let mut interval =
            codes.interval.map_or(POLL_INTERVAL, |secs| Duration::from_secs(secs.max(1).into()));
        loop {
            sleep(interval).await;
            match self.request_token(&form).await? {
                Answer::Refused { error, .. } if error == "authorization_pending" => {}
                Answer::Refused { error, .. } if error == "slow_down" => interval += POLL_INTERVAL,
                answer => return Ok(answer.granted()?.id_token),
            }
        }
    }

    async fn request_token(&self, form: &[(&str, &str)]) -> Result<Answer<Tokens>, BoxError> {
        self.post(self.metadata.token_endpoint.as_deref().ok_or(ONLY_PIPELINES)?, form).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        form: &[(&str, &str)],
    ) -> Result<Answer<T>, BoxError> {
        let mut form = form.to_vec();
        form.push(("client_id", self.client_id()));
        if let Some(secret) = &self.settings.client_secret {
            form.push(("client_secret", secret));
        }
        self.provider.post(url, &encode_form(&form)).await
    }

    fn client_id(&self) -> &str {
        self.settings.client_id.as_ref().unwrap_or(&self.settings.audience)
    }

    /// Some providers refuse a scope that they do not know.
    fn scope(&self) -> String {
        let mut scopes = vec!["openid"];
        scopes.extend(self.settings.scopes.iter().map(String::as_str));
        if self.settings.scopes.is_empty() {
            let offered = self.metadata.scopes_supported.iter().flatten().map(String::as_str);
            scopes.extend(offered.filter(|scope| DEFAULT_SCOPES.contains(scope)));
        }
        scopes.join(" ")
    }
}

impl<T> Answer<T> {
    fn granted(self) -> Result<T, BoxError> {
        match self {
            Self::Granted(value) => Ok(value),
            Self::Refused { error, error_description } => {
                Err(refusal(&error, error_description.as_ref()))
            }
        }
    }
}

fn refusal(code: &str, description: Option<&String>) -> BoxError {
    let description = description.map(|text| format!(": {:.500}", printable(text)));
    format!("it has refused the login ({:.60}{})", printable(code), description.unwrap_or_default())
        .into()
}

fn challenge(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(verifier))
}

/// The program that opens an address. `None` on a machine without a display.
fn browser() -> Option<OsString> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    if cfg!(target_os = "macos") {
        return variable("BROWSER").or_else(|| Some("open".into()));
    }
    let has_display = variable("DISPLAY").or(variable("WAYLAND_DISPLAY")).is_some();
    variable("BROWSER").or_else(|| has_display.then(|| "xdg-open".into()))
}

fn random_text() -> Result<String, BoxError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| error.to_string())?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}
