//! Fetches and caches the keys of the issuers that admins have configured.
//!
//! Invariant: an issuer gets one request at a time, and a slow one delays only the logins that need it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use keyhole_http::BoxError;
use keyhole_http::oidc::ProviderClient;
use keyhole_state::login::{LoginSettings, TokenClaims};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::token::{KeySet, TokenError};

/// A key that its issuer has withdrawn is accepted for at most this long.
const KEY_LIFETIME: Duration = Duration::from_secs(600);
/// The shortest time between two fetches from one issuer.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);

/// The address of an issuer, and the CAs that vouch for it.
type IssuerId = (String, Vec<Vec<u8>>);
type FetchResult = Result<Arc<KeySet>, TokenError>;

#[derive(Debug, Default)]
pub(crate) struct Issuers(Mutex<BTreeMap<IssuerId, Arc<Issuer>>>);

#[derive(Debug, Default)]
struct Issuer {
    keys: Mutex<Option<(Instant, Arc<KeySet>)>>,
    last_fetch: tokio::sync::Mutex<LastFetch>,
}

#[derive(Debug, Default)]
struct LastFetch {
    /// Set first, so that a caller who hangs up cannot raise the rate.
    began_at: Option<Instant>,
    finished: Option<(Instant, FetchResult)>,
}

impl Issuers {
    pub(crate) async fn verify(
        &self,
        settings: &LoginSettings,
        token: &str,
    ) -> Result<TokenClaims, TokenError> {
        let cached = self.issuer(settings).keys.lock().clone();
        if let Some((fetched_at, keys)) = cached
            && fetched_at.elapsed() < KEY_LIFETIME
        {
            match keys.verify(token) {
                // The issuer may have a new key.
                Err(TokenError::Signature) => {}
                outcome => return outcome,
            }
        }
        self.fresh_keys(settings).await?.verify(token)
    }

    /// All callers who wait at the same time share one fetch.
    pub(crate) async fn fresh_keys(&self, settings: &LoginSettings) -> FetchResult {
        let asked_at = Instant::now();
        let issuer = self.issuer(settings);
        let mut last = issuer.last_fetch.lock().await;
        if let Some((finished_at, result)) = &last.finished
            && *finished_at >= asked_at
        {
            return result.clone();
        }
        if let Some(began_at) = last.began_at {
            sleep_until(began_at + FETCH_INTERVAL).await;
        }
        last.began_at = Some(Instant::now());
        let result = fetch(settings).await.map(Arc::new).map_err(|error| TokenError::Provider {
            issuer: settings.issuer.clone(),
            reason: error.to_string(),
        });
        match &result {
            Ok(keys) => *issuer.keys.lock() = Some((Instant::now(), keys.clone())),
            Err(error) => tracing::warn!("{error}"),
        }
        last.finished = Some((Instant::now(), result.clone()));
        result
    }

    fn issuer(&self, settings: &LoginSettings) -> Arc<Issuer> {
        let id = (settings.issuer.clone(), settings.issuer_ca.clone());
        self.0.lock().entry(id).or_default().clone()
    }
}

async fn fetch(settings: &LoginSettings) -> Result<KeySet, BoxError> {
    let provider = ProviderClient::new(&settings.issuer_ca)?;
    let metadata = provider.discover(&settings.issuer).await?;
    provider.get(&metadata.jwks_uri, None).await
}
