//! An ID token, and where a pipeline finds its own.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use keyhole_domain::decode_text;
use keyhole_http::BoxError;
use keyhole_http::oidc::{MAX_TOKEN_BYTES, ProviderClient};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::printable;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value};
use zeroize::{ZeroizeOnDrop, Zeroizing};

/// No rule would use these claims. Without them, a token cannot be rebuilt from the others.
const PROTOCOL_CLAIMS: [&str; 10] =
    ["at_hash", "auth_time", "c_hash", "exp", "iat", "jti", "nbf", "nonce", "s_hash", "sid"];

#[derive(Deserialize, ZeroizeOnDrop)]
pub(super) struct IdToken(String);

impl IdToken {
    pub(super) fn reveal(&self) -> Result<&str, Failure> {
        if self.0.len() > MAX_TOKEN_BYTES {
            return Err(Failure::new(
                "the token is larger than 15 KiB; let the provider include fewer groups",
            ));
        }
        let token = self.0.trim();
        if token.is_empty() {
            return Err(Failure::new("the token is empty; check the step that gets it"));
        }
        let is_base64 = token.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_base64 || token.split('.').count() != 3 {
            return Err(Failure::new(
                "this is not an ID token; give only its three parts, on one line, without quotes, \
                 JSON or 'Bearer'",
            ));
        }
        Ok(token)
    }

    /// Adds the caller's own claims to a refusal, for an admin to compare with the rule.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let (Some(tonic::Code::PermissionDenied), Some(mut claims)) =
            (failure.grpc_code(), self.claims())
        else {
            return failure;
        };
        claims.retain(|name, _| !PROTOCOL_CLAIMS.contains(&name.as_str()));
        let mut lines = Vec::from_iter(
            claims.iter().map(|(name, value)| printable(&format!("{name}={value}"))),
        );
        if claims.get("email_verified").is_some_and(|value| value == false || value == "false") {
            lines.push("the provider has not verified this email, so it meets no claim".to_owned());
        }
        failure.with_details(lines)
    }

    fn claims(&self) -> Option<Map<String, Value>> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(self.0.split('.').nth(1)?).ok()?).ok()
    }
}

/// The token of a pipeline. `None` if a person has to log in.
pub(super) async fn find(
    file: Option<&Path>,
    settings: &v1::LoginSettings,
) -> Result<Option<IdToken>, Failure> {
    if let Some(path) = file {
        // The path is not repeated, because it may be the token itself.
        return read(path).map(Some).map_err(|error| {
            Failure::new(format!("cannot read the file of --token-file: {error}"))
        });
    }
    if let Ok(token) = env::var("KEYHOLE_ID_TOKEN") {
        return Ok(Some(IdToken(token)));
    }
    if let Ok(url) = env::var("ACTIONS_ID_TOKEN_REQUEST_URL") {
        return ask_github(&url, settings).await.map(Some).map_err(|error| {
            Failure::new(format!("cannot get a token from GitHub Actions: {error}"))
        });
    }
    // Forgejo sets GitHub's variables too.
    if env::var_os("FORGEJO_ACTIONS").is_some_and(|value| value == "true") {
        return Err(Failure::new(
            "this job has no ID token; give its workflow 'enable-openid-connect: true'",
        ));
    }
    if env::var_os("GITHUB_ACTIONS").is_some() {
        return Err(Failure::new(
            "this job has no ID token; give it 'permissions: {id-token: write}'",
        ));
    }
    if env::var_os("GITLAB_CI").is_some() {
        return Err(Failure::new(
            "this job has no ID token; add KEYHOLE_ID_TOKEN to its 'id_tokens'",
        ));
    }
    Ok(None)
}

fn read(path: &Path) -> io::Result<IdToken> {
    let file: Box<dyn Read> =
        if path.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Zeroizing::new(Vec::new());
    // Enough for `reveal` to see that a token is too large.
    file.take(2 * MAX_TOKEN_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(IdToken(decode_text(&bytes).map_err(io::Error::other)?.to_owned()))
}

async fn ask_github(url: &str, settings: &v1::LoginSettings) -> Result<IdToken, BoxError> {
    #[derive(Deserialize)]
    struct Answer {
        value: IdToken,
    }
    let url = with_query(url, &[("audience", &settings.audience)]);
    let bearer = env::var("ACTIONS_ID_TOKEN_REQUEST_TOKEN").ok();
    // The runner's service is not the issuer, and the cluster has no say in who may get its credential.
    let github = ProviderClient::with_system_roots()?;
    Ok(github.get::<Answer>(&url, bearer.as_deref()).await?.value)
}

pub(super) fn with_query(url: &str, fields: &[(&str, &str)]) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{}", encode_form(fields))
}

pub(super) fn encode_form(fields: &[(&str, &str)]) -> String {
    let pairs = fields
        .iter()
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
    Vec::from_iter(pairs).join("&")
}
