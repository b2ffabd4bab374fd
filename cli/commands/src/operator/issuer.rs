//! The options that bind an operator to an OpenID Connect issuer.

use std::path::PathBuf;

use clap::Args;
use keyhole_client::credentials::certificates;
use keyhole_proto::v1::{self, login_rule_record::Claim};
use keyhole_terminal::failure::Failure;

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Login")]
pub(super) struct IssuerOptions {
    /// Let people or pipelines log in through this OpenID Connect issuer, instead of a key
    #[arg(long, value_name = "URL", requires_all = ["audience", "claim"], conflicts_with_all = ["out", "pods"])]
    issuer: Option<String>,
    /// Audience of the tokens; give each cluster its own
    #[arg(long, value_name = "NAME", requires = "issuer")]
    audience: Option<String>,
    /// Claim that a token must have; can be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "issuer", value_parser = parse_claim)]
    claim: Vec<Claim>,
    /// Client id for people's logins [default: the audience]
    #[arg(long, value_name = "ID", requires = "issuer")]
    client_id: Option<String>,
    /// Secret that the provider demands of a desktop client; anybody can read it
    #[arg(long, value_name = "TEXT", requires = "issuer")]
    public_client_secret: Option<String>,
    /// Scope to request besides openid [default: email, profile and groups, where offered]
    #[arg(long, value_name = "NAME", requires = "issuer", value_delimiter = ',')]
    scope: Vec<String>,
    /// CA certificate of the issuer (PEM) [default: each machine's bundle]
    #[arg(long, value_name = "FILE", requires = "issuer")]
    issuer_ca: Option<PathBuf>,
}

impl IssuerOptions {
    /// The rule with the given options. `--issuer` begins a new one.
    pub(super) fn applied_to(
        self,
        rule: Option<v1::LoginRuleRecord>,
    ) -> Result<Option<v1::LoginRuleRecord>, Failure> {
        let (mut settings, mut claims) = match (self.issuer, rule) {
            (Some(issuer), _) => (v1::LoginSettings { issuer, ..Default::default() }, Vec::new()),
            (None, Some(rule)) => (rule.settings.unwrap_or_default(), rule.claims),
            (None, None) => return Ok(None),
        };
        settings.audience = self.audience.unwrap_or(settings.audience);
        settings.client_id = self.client_id.or(settings.client_id);
        settings.client_secret = self.public_client_secret.or(settings.client_secret);
        if let Some(file) = self.issuer_ca {
            settings.issuer_ca = certificates(&file)?.into_iter().map(Into::into).collect();
        }
        if !self.scope.is_empty() {
            settings.scopes = self.scope;
        }
        if !self.claim.is_empty() {
            claims = self.claim;
        }
        Ok(Some(v1::LoginRuleRecord { settings: Some(settings), claims }))
    }
}

fn parse_claim(text: &str) -> Result<Claim, &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, as in groups=ops")?;
    Ok(Claim { name: name.to_owned(), value: value.to_owned() })
}

pub(super) fn claims(operator: &v1::OperatorInfo) -> Vec<String> {
    let claims = operator.login.iter().flat_map(|rule| &rule.claims);
    claims.map(|Claim { name, value }| format!("{name}={value}")).collect()
}

pub(super) fn settings(operator: &v1::OperatorInfo) -> Option<&v1::LoginSettings> {
    operator.login.as_ref()?.settings.as_ref()
}

/// The options with which to create the operator again.
pub(super) fn describe(settings: &v1::LoginSettings, claims: &[String]) -> String {
    let v1::LoginSettings { issuer, audience, client_id, client_secret, scopes, issuer_ca } =
        settings;
    let option =
        |name: &str, value: &str| format!("--{name} {}", keyhole_domain::shell_quote(value));
    let mut options = vec![option("issuer", issuer), option("audience", audience)];
    options.extend(claims.iter().map(|claim| option("claim", claim)));
    options.extend(client_id.iter().map(|id| option("client-id", id)));
    options.extend(scopes.iter().map(|scope| option("scope", scope)));
    if client_secret.is_some() {
        options.push(option("public-client-secret", "TEXT"));
    }
    if !issuer_ca.is_empty() {
        options.push(option("issuer-ca", "FILE"));
    }
    options.join(" ")
}
