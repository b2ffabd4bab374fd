//! Decides whether the claims of a signed ID token log in as an operator (docs/decisions.md#logins).
//!
//! Invariant: a refusal describes the token, and never the rule's claims.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::LoginSubject;

use super::public_issuers::PublicIssuer;

pub const PERSON_SESSION: Duration = Duration::from_hours(8);
const PIPELINE_SESSION: Duration = Duration::from_hours(1);
const MAX_TOKEN_AGE_SECS: u64 = 600;
const CLOCK_SKEW_SECS: u64 = 60;
const MAX_TEXT_BYTES: usize = 512;
const MAX_LIST_LEN: usize = 32;
const MAX_CA_BYTES: usize = 32 << 10;
/// Every token of the issuer can meet these claims.
const UNSPECIFIC_CLAIMS: [&str; 4] = ["iss", "aud", "azp", "email_verified"];
/// Any repository can give these claims of GitHub, GitLab and Buildkite the same values.
const REPOSITORY_CHOICES: [&str; 24] = [
    "base_ref",
    "build_branch",
    "build_source",
    "build_tag",
    "ci_config_sha",
    "deployment_tier",
    "environment",
    "environment_action",
    "environment_protected",
    "event_name",
    "head_ref",
    "pipeline_source",
    "project_visibility",
    "ref",
    "ref_path",
    "ref_protected",
    "ref_type",
    "repository_visibility",
    "run_attempt",
    "runner_environment",
    "sha",
    "user_access_level",
    "workflow",
    "workflow_sha",
];
/// Each token of a job on a public issuer has one of these claims, and no token of a person does.
const JOB_CLAIMS: [&str; 5] =
    ["job_id", "pipeline_id", "project_id", "run_id", "runner_environment"];
/// These claims are never lists.
const SINGLE_CLAIMS: [&str; 7] =
    ["email", "preferred_username", "project_id", "ref", "repository", "repository_id", "sub"];

const ANY_REPOSITORY: &str = "any repository at this issuer can meet these claims; add a --claim for its \
    id, such as repository_id=42 on GitHub or project_id=42 on GitLab";
const NO_OWNER: &str = "everybody shares this issuer, and another organisation can meet these claims; repeat \
    them with a further --claim that names the owner, such as repository_id on GitHub, project_id on GitLab, \
    organization_id on Buildkite, or repository on Codeberg";

/// What the CLI needs to get an ID token. All of it is public.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginSettings {
    pub issuer: String,
    pub audience: String,
    /// `None` if it is the audience.
    pub client_id: Option<String>,
    /// Some providers demand one even of a public client, where it protects nothing.
    pub client_secret: Option<String>,
    pub scopes: Vec<String>,
    /// Certificates in DER. Without any, the machine's bundle is trusted.
    pub issuer_ca: Vec<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequiredClaim {
    pub name: String,
    pub value: String,
}

/// Whose tokens log in as an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginRule {
    pub settings: LoginSettings,
    /// All of them have to match.
    pub claims: Vec<RequiredClaim>,
}

/// The content of a token whose signature has been verified. Times are in Unix seconds.
#[derive(Debug, Clone)]
pub struct TokenClaims {
    pub issued_at: u64,
    pub not_before: Option<u64>,
    pub expires_at: u64,
    /// Each claim with its value, or with the values of its list.
    pub values: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginRefusal {
    #[error("the token is from another issuer than {0}")]
    Issuer(String),
    #[error("the token is not for the audience {0}")]
    Audience(String),
    #[error(
        "the token was issued to another client; if that one may log in, require it with --claim azp=CLIENT"
    )]
    Client,
    #[error(
        "the token has expired or is older than 10 minutes; get a new one, or check the clocks"
    )]
    TooOld,
    #[error("the token is not valid yet; check the clocks of the provider and the managers")]
    TooEarly,
    #[error(
        "the operator's claims name no owner, so a stranger could meet them; an admin has to add one, \
         such as the repository's id, with 'keyhole operator update'"
    )]
    NoOwner,
    #[error("the token belongs to another login")]
    Nonce,
    #[error("the token has no usable claim 'sub'")]
    Subject,
    #[error(
        "the token of {subject} does not have the claims that this operator requires; it has: {names}"
    )]
    Claims { subject: LoginSubject, names: String },
}

impl TokenClaims {
    fn has(&self, name: &str, value: &str) -> bool {
        self.values.get(name).is_some_and(|values| values.iter().any(|own| own == value))
    }

    fn text(&self, name: &str) -> Option<&str> {
        match self.values.get(name)?.as_slice() {
            [only] if is_plain(only) => Some(only),
            _ => None,
        }
    }

    /// A pipeline may claim to be a person, but GitHub and GitLab both name its runner.
    pub fn session_lifetime(&self, is_interactive: bool) -> Duration {
        if is_interactive && !self.values.contains_key("runner_environment") {
            PERSON_SESSION
        } else {
            PIPELINE_SESSION
        }
    }
}

impl LoginRule {
    /// Says how another repository of a private issuer could meet the claims.
    pub fn warning(&self) -> Option<&'static str> {
        self.has_only_choices().then_some(ANY_REPOSITORY)
    }

    /// Whether the issuer is public, and a stranger could meet the claims. A rule with a claim that
    /// only jobs have is for jobs.
    pub fn is_open(&self) -> bool {
        let is_for_jobs = self.claims.iter().any(|claim| {
            REPOSITORY_CHOICES.contains(&claim.name.as_str())
                || JOB_CLAIMS.contains(&claim.name.as_str())
        });
        !self.keeps_strangers_out(is_for_jobs)
    }

    fn keeps_strangers_out(&self, is_job: bool) -> bool {
        PublicIssuer::find(&self.settings.issuer).is_none_or(|issuer| {
            self.claims.iter().any(|RequiredClaim { name, value }| {
                issuer.names_owner(name, value) || (!is_job && issuer.names_person(name))
            })
        })
    }

    fn has_only_choices(&self) -> bool {
        let mut names = self.claims.iter().map(|claim| claim.name.as_str());
        names.all(|name| UNSPECIFIC_CLAIMS.contains(&name) || REPOSITORY_CHOICES.contains(&name))
    }

    fn values(&self, name: &str) -> BTreeSet<&str> {
        let claims = self.claims.iter().filter(|claim| claim.name == name);
        claims.map(|claim| claim.value.as_str()).collect()
    }

    /// Zitadel lists all clients of a project as audiences, and names the real one in `azp`. A client
    /// that is no audience itself has asked for this cluster, as a service account of Keycloak does.
    fn is_for_other_client(&self, token: &TokenClaims) -> bool {
        let LoginSettings { audience, client_id, .. } = &self.settings;
        token.text("azp").is_some_and(|client| {
            let is_own = client == audience || Some(client) == client_id.as_deref();
            token.has("aud", client) && !is_own && !self.values("azp").contains(client)
        })
    }

    /// Checks a new rule.
    pub fn validate(&self) -> Result<(), &'static str> {
        let LoginSettings { issuer, audience, client_id, client_secret, scopes, issuer_ca } =
            &self.settings;
        let address = issuer.strip_prefix("https://");
        if address.is_none_or(|rest| rest.is_empty() || rest.contains(['?', '#', '@', ' '])) {
            return Err("the issuer must be an address such as https://id.example.com");
        }
        if self.claims.iter().all(|claim| UNSPECIFIC_CLAIMS.contains(&claim.name.as_str())) {
            return Err(
                "every user of this issuer could log in; add a --claim such as groups=ops or \
                 repository_id=42",
            );
        }
        if self.is_open() {
            return Err(NO_OWNER);
        }
        if SINGLE_CLAIMS.iter().any(|name| self.values(name).len() > 1) {
            return Err(
                "a token has to meet every --claim, so two values of this one admit nobody; create \
                 one operator for each person, repository or branch",
            );
        }
        let claims = self.claims.iter().flat_map(|claim| [&claim.name, &claim.value]);
        let mut texts =
            claims.chain([issuer, audience]).chain(client_id).chain(client_secret).chain(scopes);
        if !texts.all(|text| is_plain(text)) {
            return Err("each claim and setting of a login must have 1 to 512 bytes on one line");
        }
        if self.claims.len().max(scopes.len()) > MAX_LIST_LEN
            || issuer_ca.concat().len() > MAX_CA_BYTES
        {
            return Err(
                "a login may have up to 32 claims, 32 scopes, and 32 KiB of CA certificates",
            );
        }
        Ok(())
    }

    /// Returns who logs in. `nonce` stands for the key that is to be certified.
    pub fn admit(
        &self,
        token: &TokenClaims,
        nonce: &str,
        now_secs: u64,
    ) -> Result<LoginSubject, LoginRefusal> {
        let LoginSettings { issuer, audience, .. } = &self.settings;
        if token.text("iss") != Some(issuer) {
            return Err(LoginRefusal::Issuer(issuer.clone()));
        }
        if !token.has("aud", audience) {
            return Err(LoginRefusal::Audience(audience.clone()));
        }
        if self.is_for_other_client(token) {
            return Err(LoginRefusal::Client);
        }
        if now_secs > token.expires_at.saturating_add(CLOCK_SKEW_SECS)
            || now_secs > token.issued_at.saturating_add(MAX_TOKEN_AGE_SECS)
        {
            return Err(LoginRefusal::TooOld);
        }
        if token.not_before.max(Some(token.issued_at)) > Some(now_secs + CLOCK_SKEW_SECS) {
            return Err(LoginRefusal::TooEarly);
        }
        if token.values.contains_key("nonce") && token.text("nonce") != Some(nonce) {
            return Err(LoginRefusal::Nonce);
        }

        if !self.keeps_strangers_out(JOB_CLAIMS.iter().any(|name| token.values.contains_key(*name)))
        {
            return Err(LoginRefusal::NoOwner);
        }

        // Anybody can type a colleague's address into their own profile.
        let mut token = token.clone();
        if token.has("email_verified", "false") {
            token.values.remove("email");
        }
        let subject = LoginSubject {
            id: token.text("sub").ok_or(LoginRefusal::Subject)?.to_owned(),
            name: token.text("email").or(token.text("preferred_username")).map(str::to_owned),
        };
        if !self.claims.is_empty()
            && self.claims.iter().all(|claim| token.has(&claim.name, &claim.value))
        {
            return Ok(subject);
        }
        let names = Vec::from_iter(token.values.into_keys().filter(|name| is_plain(name)));
        Err(LoginRefusal::Claims { subject, names: format!("{:.1000}", names.join(", ")) })
    }
}

fn is_plain(text: &str) -> bool {
    (1..=MAX_TEXT_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 10_000;

    fn rule(name: &str, value: &str) -> LoginRule {
        let settings = LoginSettings {
            issuer: "https://id".into(),
            audience: "prod".into(),
            ..Default::default()
        };
        LoginRule {
            settings,
            claims: vec![RequiredClaim { name: name.into(), value: value.into() }],
        }
    }

    /// `changes` has words such as `groups=a,b`.
    fn token(changes: &str) -> TokenClaims {
        let text = format!("iss=https://id aud=prod sub=7 groups=dev,ops {changes}");
        let claims = text.split_whitespace().filter_map(|word| word.split_once('='));
        let values = claims
            .map(|(name, list)| (name.into(), list.split(',').map(Into::into).collect()))
            .collect();
        TokenClaims { issued_at: NOW, not_before: None, expires_at: NOW + 3600, values }
    }

    #[test]
    fn claims_match_exactly() {
        let admits = |changes| rule("groups", "ops").admit(&token(changes), "key", NOW).is_ok();
        for changes in [
            "",
            "groups=ops",
            "aud=other,prod",
            "nonce=key",
            "aud=staging,prod azp=prod",
            "aud=account,prod azp=ci",
            "azp=android",
        ] {
            assert!(admits(changes), "{changes}");
        }
        for changes in [
            "groups=OPS",
            "groups=devops",
            "groups=*",
            "aud=staging",
            "aud=staging,prod azp=staging",
            "aud=Prod",
            "iss=https://id/",
            "iss=https://id,x",
            "nonce=other",
            "nonce=",
            "sub=",
        ] {
            assert!(!admits(changes), "{changes}");
        }
    }

    #[test]
    fn a_public_issuer_needs_a_claim_that_others_cannot_meet() {
        for (issuer, name, value, is_valid) in [
            ("https://gitlab.com", "ref_protected", "true", false),
            ("https://gitlab.com", "groups_direct", "ops", false),
            ("https://gitlab.com", "project_id", "7", true),
            ("https://token.actions.githubusercontent.com", "environment", "prod", false),
            ("https://token.actions.githubusercontent.com", "sub", "repo:a/b:pull_request", true),
            ("https://token.actions.githubusercontent.com/company", "environment", "prod", true),
            ("https://id", "ref", "other", false),
            ("https://agent.buildkite.com", "build_branch", "main", false),
            ("https://codeberg.org/api/actions", "workflow", "deploy.yml", false),
        ] {
            let mut rule = rule("ref", "main");
            rule.settings.issuer = issuer.into();
            rule.claims.push(RequiredClaim { name: name.into(), value: value.into() });
            assert_eq!(rule.validate().is_ok(), is_valid, "{rule:?}");
        }
    }

    #[test]
    fn a_rule_for_a_public_issuer_has_to_name_its_owner() {
        let github = "https://token.actions.githubusercontent.com";
        for (issuer, name, value, is_open) in [
            (github, "job_workflow_ref", "a/b/.github/workflows/c.yml@refs/heads/main", true),
            (github, "repo_property_team", "ops", true),
            (github, "sub", "environment:repository", true),
            (github, "sub", "repo:a/b:pull_request", false),
            (github, "sub", "repository_owner_id:7:environment:prod", false),
            (github, "repository_id", "42", false),
            (github, "actor", "ann", true),
            ("https://gitlab.com/", "runner_id", "1", true),
            ("https://gitlab.com", "groups_direct", "ops", false),
            ("https://agent.buildkite.com", "pipeline_slug", "deploy", true),
            ("https://agent.buildkite.com", "organization_slug", "acme", false),
            ("https://codeberg.org/api/actions", "run_number", "7", true),
            ("https://codeberg.org/api/actions", "repository", "a/b", false),
            ("https://id", "pipeline_slug", "deploy", false),
        ] {
            let mut rule = rule(name, value);
            rule.settings.issuer = issuer.into();
            assert_eq!(rule.validate().is_err(), is_open, "{rule:?}");
            let token = token(&format!("iss={issuer} {name}={value}"));
            assert_eq!(rule.admit(&token, "", NOW).is_err(), is_open, "as a stored rule: {rule:?}");
        }
    }

    #[test]
    fn a_group_admits_a_person_but_not_a_job_that_the_person_has_triggered() {
        let mut rule = rule("groups_direct", "ops");
        rule.settings.issuer = "https://gitlab.com".into();
        let person = "iss=https://gitlab.com groups_direct=ops";
        assert!(rule.admit(&token(person), "", NOW).is_ok());
        let job = rule.admit(&token(&format!("{person} job_id=1 project_id=2")), "", NOW);
        assert!(matches!(job, Err(LoginRefusal::NoOwner)));
    }

    #[test]
    fn an_unverified_address_neither_matches_nor_names_the_subject() {
        let token = token("email=ann@example.com email_verified=false");
        assert!(rule("email", "ann@example.com").admit(&token, "", NOW).is_err());
        assert_eq!(rule("sub", "7").admit(&token, "", NOW).unwrap().name, None);
    }

    #[test]
    fn only_a_fresh_token_is_accepted() {
        for (token, refusal) in [
            (TokenClaims { issued_at: NOW - 601, ..token("") }, LoginRefusal::TooOld),
            (TokenClaims { expires_at: NOW - 61, ..token("") }, LoginRefusal::TooOld),
            (TokenClaims { issued_at: NOW + 61, ..token("") }, LoginRefusal::TooEarly),
            (TokenClaims { not_before: Some(NOW + 61), ..token("") }, LoginRefusal::TooEarly),
        ] {
            assert_eq!(rule("sub", "7").admit(&token, "", NOW), Err(refusal));
        }
    }

    #[test]
    fn a_rule_needs_tls_and_a_claim_that_narrows_it() {
        let mut plaintext = rule("groups", "ops");
        assert_eq!(plaintext.validate(), Ok(()));
        let empty = LoginRule { claims: Vec::new(), ..plaintext.clone() };
        plaintext.settings.issuer = "http://id".into();
        for rule in [plaintext, empty, rule("aud", "prod"), rule("groups", "")] {
            assert!(rule.validate().is_err(), "{rule:?}");
        }
    }

    #[test]
    fn a_runner_cannot_ask_for_a_persons_session() {
        assert_eq!(token("runner_environment=hosted").session_lifetime(true), PIPELINE_SESSION);
    }
}
