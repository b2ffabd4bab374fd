//! A directory or an item in a KV engine (version 1 or 2) of Vault or OpenBao.

use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit, Mac};
use hyper::body::Bytes;
use hyper::header::{HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode, Uri};
use keyhole_http::{HttpClient, Roots};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::Sha256;
use zeroize::Zeroizing;

use super::MAX_INPUT_BYTES;
use super::selection::{PathKind, Selection};
use super::{Failure, JsonFields, PageBuilder, Stop};
use crate::sources::admin::{AdminFile, split_key_value};
use crate::stores::fetch::FetchedItem;

const PATH_ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');
/// The delay after a 429 without `Retry-After`.
const DEFAULT_WAIT_SECS: u64 = 1;
/// The pauses after a 412, with which a standby says that it does not know a fresh token yet.
const STANDBY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(3)];
const TOKEN_HEADER: &str = "x-vault-token";

enum Login {
    Token(Zeroizing<String>),
    AppRole { role_id: Zeroizing<String>, secret_id: Zeroizing<String> },
    Jwt { role: String, jwt: Zeroizing<String> },
}

struct Vault<'a> {
    address: String,
    http: HttpClient,
    /// Sent with each request.
    headers: HeaderMap,
    selection: Selection<'a>,
    login: Login,
    /// The auth method's mount path, if it is not the default.
    auth: Option<&'a str>,
}

/// The API paths for the section's path. Both end with a slash.
struct ApiPaths {
    list: String,
    read: String,
    has_versions: bool,
}

#[derive(Deserialize)]
struct Answer<T> {
    data: T,
}

#[derive(Deserialize)]
struct Mount {
    path: String,
    r#type: String,
    options: Option<Value>,
}

impl Mount {
    fn is_kv(&self) -> bool {
        ["kv", "generic"].contains(&self.r#type.as_str())
    }
}

#[derive(Deserialize)]
struct Dir {
    keys: Vec<String>,
}

#[derive(Deserialize)]
struct VersionedItem {
    data: Option<JsonFields>,
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    version: u64,
    created_time: String,
}

/// A token just after its renewal. Durations are in seconds.
#[derive(Deserialize)]
struct TokenInfo {
    ttl: u64,
    creation_ttl: u64,
    creation_time: u64,
    /// Vault writes 0 for none.
    explicit_max_ttl: u64,
    #[serde(default)]
    renewable: bool,
    /// `None` for a token that never expires.
    expire_time: Option<String>,
}

impl TokenInfo {
    const WARNING_PERIOD_SECS: u64 = 14 * 24 * 60 * 60;
    /// The most time that can have passed since the renewal.
    const SLACK_SECS: u64 = 30;

    fn expiry_warning(self) -> Option<String> {
        // A renewable token gets less than its full time when it nears its maximum TTL.
        let was_extended =
            self.renewable && self.ttl.saturating_add(Self::SLACK_SECS) >= self.creation_ttl;
        let remaining_secs = match (was_extended, self.explicit_max_ttl) {
            (false, _) => self.ttl,
            (true, 0) => return None,
            (true, max_ttl) => self
                .creation_time
                .saturating_add(max_ttl)
                .saturating_sub(SystemTime::UNIX_EPOCH.elapsed().ok()?.as_secs()),
        };
        if self.expire_time.is_none() || remaining_secs > Self::WARNING_PERIOD_SECS {
            return None;
        }
        let date =
            humantime::format_rfc3339(SystemTime::now() + Duration::from_secs(remaining_secs))
                .to_string();
        Some(format!(
            "the Vault token expires on {date:.10} and cannot be renewed beyond that; replace it with a periodic token or an AppRole"
        ))
    }
}

/// Reads `VAULT_{name}` or `BAO_{name}`, like the `vault` and `bao` commands.
fn env_setting(name: &str) -> Option<String> {
    ["VAULT", "BAO"]
        .into_iter()
        .filter_map(|product| std::env::var(format!("{product}_{name}")).ok())
        .find(|value| !value.is_empty())
}

pub(super) async fn fetch(page: &mut PageBuilder<'_>) -> Result<(), Stop> {
    let [address, admin, ca, namespace, auth, role, ..] = page.settings([
        "address",
        "admin",
        "ca",
        "namespace",
        "auth",
        "role",
        "path",
        "item",
        "whole",
    ])?;
    let or_env =
        |setting: Option<&str>, name| setting.map(str::to_owned).or_else(|| env_setting(name));
    let selection = Selection::new(page.request, "secret/shop")?;
    let address = or_env(address, "ADDR")
        .ok_or_else(|| Failure::new("the setting address is missing, and VAULT_ADDR is not set"))?;
    let http = http_client(&address, or_env(ca, "CACERT"))?;
    let mut vault = Vault {
        address: address.trim_end_matches('/').to_owned(),
        http,
        headers: HeaderMap::new(),
        selection,
        login: Login::find(admin)?.with_role(role)?,
        auth,
    };
    if let Some(namespace) = or_env(namespace, "NAMESPACE") {
        vault.set_header("x-vault-namespace", &namespace)?;
    }

    vault.log_in().await?;
    let outcome = vault.fetch(page).await;

    let _best_effort = match (&outcome, &vault.login) {
        (Err(Stop::Failed(_)), _) => Ok(()),
        // Each run would otherwise leave a token behind.
        (_, Login::AppRole { .. } | Login::Jwt { .. }) => {
            vault.call(Method::POST, "auth/token/revoke-self", Vec::new()).await.map(drop)
        }
        (_, Login::Token(_)) if admin.is_some() => vault.renew_token(&mut page.page.warnings).await,
        (_, Login::Token(_)) => Ok(()),
    };
    outcome
}

impl Login {
    fn find(admin: Option<&str>) -> Result<Self, Failure> {
        if admin.is_none()
            && let Some(token) = env_setting("TOKEN")
        {
            return Ok(Self::Token(token.into()));
        }
        let token_file =
            std::env::home_dir().map(|home| home.join(".vault-token")).filter(|path| path.exists());
        let path = admin.map(Path::new).or(token_file.as_deref()).ok_or_else(|| {
            Failure::new(
                "no Vault credentials found; run 'vault login', set VAULT_TOKEN, or point the \
                 setting admin at a credentials file",
            )
        })?;
        let file = AdminFile::read(path)?;
        let field = |name: &str| {
            let (_, value) = file
                .lines()
                .map(split_key_value)
                .find(|(key, _)| key.replace('-', "_").eq_ignore_ascii_case(name))?;
            Some(Zeroizing::new(value.trim_matches(['"', '\'']).to_owned()))
        };
        match (field("role_id"), field("secret_id"), &Vec::from_iter(file.lines())[..]) {
            (Some(role_id), Some(secret_id), _) => Ok(Self::AppRole { role_id, secret_id }),
            (None, None, [token]) => Ok(Self::Token(
                field("token").unwrap_or_else(|| Zeroizing::new((*token).to_owned())),
            )),
            _ => Err(Failure::new(format!(
                "{} contains no Vault credentials; write a token, or the two lines role_id=ID and \
                 secret_id=ID",
                path.display()
            ))),
        }
    }

    /// With a role, the token is a pod's JWT instead of a Vault token.
    fn with_role(self, role: Option<&str>) -> Result<Self, Failure> {
        match (self, role) {
            (login, None) => Ok(login),
            (Self::Token(jwt), Some(role)) => Ok(Self::Jwt { role: role.to_owned(), jwt }),
            _ => Err(Failure::new(
                "the setting role applies only to a pod's token, but the admin file contains an \
                 AppRole; remove role",
            )),
        }
    }

    /// The stamp of a KV v1 item, which has no version. It is keyed with the login, so nobody else
    /// can use it to check a guess.
    fn stamp(&self, path: &str, fields: &JsonFields) -> Result<String, Failure> {
        let (Self::Token(key) | Self::AppRole { secret_id: key, .. } | Self::Jwt { jwt: key, .. }) =
            self;
        let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes())
            .map_err(|_| Failure::new("the login is too short"))?;
        mac.update(&serde_json::to_vec(&(path, fields)).unwrap_or_default());
        Ok(URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes()))
    }
}

/// `ca` is a file with the certificates to trust, instead of the system's.
fn http_client(address: &str, ca: Option<String>) -> Result<HttpClient, Failure> {
    let uri = if address.contains(['@', '?']) { None } else { address.parse::<Uri>().ok() };
    let roots = match (uri.as_ref().and_then(Uri::scheme_str), ca) {
        (Some("https"), Some(file)) => Roots::from_file(file.as_ref()),
        (Some("https"), None) => Roots::system(),
        (Some("http"), _) => Ok(Roots::none()),
        _ => return Err(Failure::new("the address is not valid: write https://HOST:PORT")),
    };
    let client = roots.and_then(|roots| HttpClient::new(roots, MAX_INPUT_BYTES));
    client.map_err(|error| Failure::new(format!("cannot reach {address}: {error}")))
}

impl Vault<'_> {
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, Failure> {
        let unreachable = |reason| Failure::new(format!("cannot reach {}: {reason}", self.address));
        let request = Request::builder().method(method).uri(format!("{}{path}", self.address));
        let mut request =
            request.body(body.into()).map_err(|error| unreachable(error.to_string()))?;
        request.headers_mut().clone_from(&self.headers);
        self.http.send(&request).await.map_err(|error| {
            let hint = "; point the setting ca at the server's CA certificate";
            unreachable(format!("{error}{}", if error.has_unknown_issuer { hint } else { "" }))
        })
    }

    fn set_header(&mut self, name: &'static str, value: &str) -> Result<(), Failure> {
        let mut header = match HeaderValue::from_str(value) {
            Ok(header) if value.is_ascii() => header,
            _ => {
                return Err(Failure::new(format!(
                    "the value for {name} is not a valid HTTP header; check it for invisible \
                     characters"
                )));
            }
        };
        header.set_sensitive(true);
        self.headers.insert(name, header);
        Ok(())
    }

    async fn log_in(&mut self) -> Result<(), Stop> {
        let (method, action, body) = match &self.login {
            Login::Token(token) => return Ok(self.set_header(TOKEN_HEADER, &token.clone())?),
            Login::AppRole { role_id, secret_id } => (
                "approle",
                "log in with the AppRole",
                json!({"role_id": role_id.as_str(), "secret_id": secret_id.as_str()}),
            ),
            Login::Jwt { role, jwt } => (
                "kubernetes",
                "log in with the pod's token",
                json!({"role": role, "jwt": jwt.as_str()}),
            ),
        };
        self.headers.remove(TOKEN_HEADER);
        let path = format!("auth/{}/login", self.auth.unwrap_or(method));
        let response = self.call(Method::POST, &path, body.to_string().into()).await?;
        let reply = serde_json::from_slice::<Value>(response.body()).unwrap_or_default();
        let token = reply["auth"]["client_token"]
            .as_str()
            .ok_or_else(|| response_error(action, &response))?;
        Ok(self.set_header(TOKEN_HEADER, token)?)
    }

    async fn renew_token(&mut self, warnings: &mut Vec<String>) -> Result<(), Stop> {
        self.call(Method::POST, "auth/token/renew-self", Vec::new()).await?;
        let token = self.read::<TokenInfo>("auth/token/lookup-self").await??;
        warnings.extend(token.and_then(TokenInfo::expiry_warning));
        Ok(())
    }

    async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, Stop> {
        let is_list = method == Method::GET && path.ends_with('/');
        let uri = format!(
            "/v1/{}{}",
            utf8_percent_encode(path, PATH_ESCAPED),
            if is_list { "?list=true" } else { "" }
        );
        let mut response = self.exchange(method.clone(), &uri, body.clone()).await?;
        // A new page would log in again, and its token would be as fresh, so this one has to wait.
        for delay in STANDBY_DELAYS {
            if response.status() != StatusCode::PRECONDITION_FAILED {
                break;
            }
            tokio::time::sleep(delay).await;
            response = self.exchange(method.clone(), &uri, body.clone()).await?;
        }
        match response.status() {
            StatusCode::TOO_MANY_REQUESTS => {
                let seconds = response
                    .headers()
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.parse().ok());
                Err(Stop::Throttled(seconds.unwrap_or(DEFAULT_WAIT_SECS)))
            }
            StatusCode::PRECONDITION_FAILED => Err(Failure::new(format!(
                "the standby at {} has not caught up with the active Vault server; try again, or set \
                 address to the active one",
                self.address
            ))
            .into()),
            status if status.is_redirection() => {
                let target = redirection_target(&response).unwrap_or("another server".to_owned());
                Err(Failure::new(format!(
                    "{} redirects to {target}, and the login is sent only to the setting address; \
                     change that, if you trust the other server",
                    self.address
                ))
                .into())
            }
            status if status.is_server_error() => {
                Err(response_error("query Vault", &response).into())
            }
            _ => Ok(response),
        }
    }

    /// Reads an item or lists a directory. Returns `None` if it does not exist, and the inner error
    /// if only this path fails.
    async fn read<T: DeserializeOwned>(
        &mut self,
        path: &str,
    ) -> Result<Result<Option<T>, Failure>, Stop> {
        let mut response = self.call(Method::GET, path, Vec::new()).await?;
        // An expired token and a missing permission both yield 403, but every valid token may look
        // itself up.
        if response.status() == StatusCode::FORBIDDEN && !self.is_token_valid().await? {
            if let Login::Token(_) = self.login {
                return Err(Failure::new(
                    "Vault does not accept the token: it has expired, was revoked, or does not \
                     have the 'default' policy; replace the token",
                )
                .into());
            }
            self.log_in().await?;
            response = self.call(Method::GET, path, Vec::new()).await?;
        }
        Ok(match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::FORBIDDEN => {
                Err(Failure::new(format!("the login works, but its policy does not allow {path}")))
            }
            status if !status.is_success() => {
                Err(response_error(&format!("read {path}"), &response))
            }
            _ => match serde_json::from_slice::<Answer<T>>(response.body()) {
                Ok(response) => Ok(Some(response.data)),
                Err(_) => Err(Failure::new(format!(
                    "the response for {path} is not a valid Vault response; check the address"
                ))),
            },
        })
    }

    async fn is_token_valid(&mut self) -> Result<bool, Stop> {
        let response = self.call(Method::GET, "auth/token/lookup-self", Vec::new()).await?;
        Ok(response.status().is_success())
    }

    async fn find_paths(&mut self) -> Result<ApiPaths, Stop> {
        let path = format!("{}/", self.selection.path.trim_start_matches('/'));
        let mount = self
            .read::<Mount>(&format!("sys/internal/ui/mounts/{}", path.trim_end_matches('/')))
            .await?;
        let mount = match mount {
            Ok(Some(mount)) if mount.is_kv() && path.starts_with(&mount.path) => mount,
            _ => {
                let reason = format!(
                    "{path} is not in a KV engine that this login can access; check the path and \
                     the policy"
                );
                return Err(Failure::new(reason).into());
            }
        };
        let has_versions = mount.options.is_some_and(|options| options["version"] == "2");
        let (engine, dir) = path.split_at(mount.path.len());
        let [list, read] = ["metadata/", "data/"]
            .map(|part| format!("{engine}{}{dir}", if has_versions { part } else { "" }));
        Ok(ApiPaths { list, read, has_versions })
    }

    async fn fetch(&mut self, page: &mut PageBuilder<'_>) -> Result<(), Stop> {
        let paths = self.find_paths().await?;
        let kind = match self.selection.kind {
            Some(kind) => kind,
            None => {
                let has_item = self.exists(paths.read.trim_end_matches('/')).await?;
                let has_directory = self.exists(&paths.list).await?;
                self.selection.choose(has_item, has_directory, &mut page.page.warnings)
            }
        };
        match kind {
            PathKind::Directory => self.walk(page, &paths).await,
            PathKind::Item => {
                let item = self.item("", &paths).await??;
                page.add(item.ok_or_else(|| self.not_found_error("item"))?)
            }
        }
    }

    /// Whether `path` exists and the login may read it.
    ///
    /// A policy often allows only the item or only the directory, so a denial is not an error.
    async fn exists(&mut self, path: &str) -> Result<bool, Stop> {
        match self.call(Method::GET, path, Vec::new()).await {
            // The top of an engine cannot be read as an item, and Vault may redirect that request.
            Err(Stop::Failed(_)) if !path.ends_with('/') => Ok(false),
            response => Ok(response?.status().is_success()),
        }
    }

    fn not_found_error(&self, kind: &str) -> Failure {
        Failure::new(format!(
            "Vault has no {kind} {}: the path is mistyped, or its content was deleted",
            self.selection.path
        ))
    }

    async fn walk(&mut self, page: &mut PageBuilder<'_>, paths: &ApiPaths) -> Result<(), Stop> {
        let top = self.read::<Dir>(&paths.list).await??;
        let mut pending =
            remaining_children(page, "", top.ok_or_else(|| self.not_found_error("items below"))?);
        while let Some(name) = pending.pop() {
            if !name.ends_with('/') {
                if let Some(item) = self.item(&name, paths).await?.transpose() {
                    page.add(
                        item.unwrap_or_else(|reason| {
                            FetchedItem::failed(&name, reason.to_string())
                        }),
                    )?;
                }
                continue;
            }
            match self.read(&format!("{}{name}", paths.list)).await? {
                Ok(Some(listing)) => pending.extend(remaining_children(page, &name, listing)),
                Ok(None) => {}
                Err(reason) => page.add(FetchedItem::failed(&name, reason.to_string()))?,
            }
        }
        Ok(())
    }

    /// Returns `None` for a deleted item, which Vault still lists.
    async fn item(
        &mut self,
        name: &str,
        paths: &ApiPaths,
    ) -> Result<Result<Option<FetchedItem>, Failure>, Stop> {
        let path = format!("{}{name}", paths.read);
        let path = path.trim_end_matches('/');
        let (stamp, fields) = if paths.has_versions {
            match self.read(path).await? {
                // Versions restart at 1 when an item is recreated.
                Ok(Some(VersionedItem { data: Some(fields), metadata })) => {
                    (format!("{}@{}", metadata.version, metadata.created_time), fields)
                }
                other => return Ok(other.map(|_| None)),
            }
        } else {
            match self.read(path).await? {
                Ok(Some(fields)) => (self.login.stamp(path, &fields)?, fields),
                other => return Ok(other.map(|_| None)),
            }
        };
        Ok(Ok(Some(self.selection.object(name, &stamp, &fields))))
    }
}

/// The entries of a directory that follow or contain the cursor, in reverse order for use as a
/// stack.
fn remaining_children(page: &PageBuilder<'_>, directory: &str, listing: Dir) -> Vec<String> {
    let cursor = page.request.after.as_deref().unwrap_or_default();
    let keys = listing.keys.into_iter().filter(|key| !key.is_empty());
    let mut names: Vec<_> = keys.map(|key| format!("{directory}{key}")).collect();
    names.retain(|name| {
        page.is_after_cursor(name)
            || (name.ends_with('/') && cursor.starts_with(name) && cursor != name)
    });
    names.sort_by(|first, second| second.cmp(first));
    names
}

/// The scheme, host and port of a redirection. The rest of its URL might hold a credential.
fn redirection_target(response: &Response<Bytes>) -> Option<String> {
    let uri = Uri::try_from(response.headers().get(LOCATION)?.as_bytes()).ok()?;
    let port = uri.port().map(|port| format!(":{port}")).unwrap_or_default();
    Some(format!("{}://{}{port}", uri.scheme_str()?, uri.host()?))
}

/// Converts an error response, without quoting it.
///
/// Vault's own message may quote a part of the login, such as a secret id that was used up.
fn response_error(action: &str, response: &Response<Bytes>) -> Failure {
    let status = response.status();
    let body = serde_json::from_slice::<Value>(response.body()).unwrap_or_default();
    match body["errors"][0].as_str() {
        Some(error) => Failure::diagnose(format!("cannot {action}: {status}"), error.as_bytes()),
        None => Failure::new(format!("cannot {action}: {status}: check the address")),
    }
}
