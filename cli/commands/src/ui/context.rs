//! Fetches the data that several pages need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keyhole_client::manager::ManagerClient;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::Code;

use super::route::Query;

/// An open page must not keep the managers busy, so it pauses for this multiple of its latency.
pub(super) const PAUSE_FACTOR: u32 = 4;
const PROBLEMS_LIFETIME: Duration = Duration::from_secs(2);

pub(super) type Problems = Arc<[v1::Problem]>;

/// What all open pages share.
#[derive(Default)]
pub(super) struct Cache {
    is_audit_denied: AtomicBool,
    /// The latest list, and when it expires.
    problems: Mutex<Option<(Problems, Instant)>>,
}

/// Whether a render waits for the nodes. A page that is still empty does not: it appears at once as
/// a *preview*, and the next render adds the states.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Polls {
    Awaited,
    Deferrable,
    /// A poll was skipped, so this render is a preview.
    Deferred,
}

pub(super) struct PageContext<'a> {
    pub(super) manager: ManagerClient,
    pub(super) query: &'a Query,
    pub(super) now: u64,
    pub(super) polls: Polls,
    pub(super) cache: &'a Cache,
}

impl PageContext<'_> {
    pub(super) fn is_preview(&self) -> bool {
        self.polls == Polls::Deferred
    }

    /// Makes this render a preview if it may be one, and returns whether it is.
    pub(super) fn try_defer(&mut self) -> bool {
        if self.polls == Polls::Deferrable {
            self.polls = Polls::Deferred;
        }
        self.is_preview()
    }

    /// Queries the audit log. Returns `None` if the role may not do that.
    /// A denial is cached, because each one is audited.
    pub(super) async fn audit(
        &mut self,
        query: v1::AuditQuestion,
    ) -> Result<Option<v1::AuditAnswer>, Failure> {
        if self.cache.is_audit_denied.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.manager.api.ask_audit(query).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                self.cache.is_audit_denied.store(true, Ordering::Relaxed);
                Ok(None)
            }
            answer => Ok(Some(answer?.into_inner())),
        }
    }

    pub(super) async fn problems(&mut self) -> Result<Problems, Failure> {
        if let Some(problems) = self.cached_problems().await {
            return Ok(problems);
        }
        if self.try_defer() {
            return Ok(Problems::default());
        }
        let started = Instant::now();
        let request = v1::ListProblemsRequest { skip_unused: true };
        let problems: Problems =
            self.manager.api.list_problems(request).await?.into_inner().problems.into();
        let lifetime =
            (started.elapsed() * PAUSE_FACTOR).clamp(PROBLEMS_LIFETIME, 5 * PROBLEMS_LIFETIME);
        *self.cache.problems.lock().await = Some((problems.clone(), Instant::now() + lifetime));
        Ok(problems)
    }

    async fn cached_problems(&self) -> Option<Problems> {
        let (problems, expiry) = self.cache.problems.lock().await.clone()?;
        (Instant::now() < expiry).then_some(problems)
    }

    /// Asks the nodes about these secrets. A secret that was just removed is left out.
    pub(super) async fn deliveries(
        &mut self,
        secrets: Vec<String>,
    ) -> Result<Vec<v1::SecretDelivery>, Failure> {
        if secrets.is_empty() || self.try_defer() {
            return Ok(Vec::new());
        }
        let request = v1::SecretStatusesRequest { secrets };
        Ok(self.manager.api.secret_statuses(request).await?.into_inner().deliveries)
    }

    /// Never deferred, because the page must not advise a reload after a failed rollout.
    pub(super) async fn rollouts_of_secret(
        &mut self,
        id: &str,
    ) -> Result<Vec<v1::RolloutInfo>, Failure> {
        self.rollouts(v1::RolloutStatusRequest {
            secrets: vec![id.to_owned()],
            ..Default::default()
        })
        .await
    }

    pub(super) async fn health_of_services(
        &mut self,
        ids: Vec<String>,
    ) -> Result<Vec<v1::RolloutInfo>, Failure> {
        if self.try_defer() {
            return Ok(Vec::new());
        }
        self.rollouts(v1::RolloutStatusRequest { services: ids, ..Default::default() }).await
    }

    async fn rollouts(
        &mut self,
        request: v1::RolloutStatusRequest,
    ) -> Result<Vec<v1::RolloutInfo>, Failure> {
        let request = v1::RolloutStatusRequest { with_replicas: true, ..request };
        Ok(self.manager.api.rollout_status(request).await?.into_inner().rollouts)
    }
}
