//! The API of a locked manager, which reports its status and accepts the unlock key. Until then, its
//! database is closed, it has no certificate, and it listens only on the operator socket.
//!
//! Invariant: only one key is tried at a time, and after a wrong key the next attempt has to wait.

use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_state::Actor;
use keyhole_wire::unlock_key::parse_unlock_key;
use tokio::sync::{Mutex, watch};
use tonic::{Request, Status};

use crate::audit::AuditLog;
use crate::authz::{Action, Caller, act};
use crate::background::store_keys::UNLOCK_KEY;
use crate::keys::Kek;
use crate::seal::{InputKey, input_info};
use crate::status::{internal, invalid};
use crate::store::SealedStore;

/// How long to wait after a wrong key.
const WRONG_KEY_DELAY: Duration = Duration::from_secs(1);

type Reply<T> = Result<T, Status>;

/// The answers of a locked manager. Its clones share the same data.
#[derive(Clone)]
pub(crate) struct LockedApi(Arc<UnlockProgress>);

struct UnlockProgress {
    sealed: SealedStore,
    cluster: ClusterId,
    /// The HPKE key pair of this process. The CLI seals the unlock key to the public key of this
    /// pair.
    input: InputKey,
    audit: Arc<AuditLog>,
    /// The key that opens the store, as soon as an operator has given it. Each attempt to unlock
    /// holds this mutex, so that only one attempt runs at a time.
    kek: Mutex<Option<Kek>>,
    opened: watch::Sender<bool>,
    /// Why the program of `--unlock-with` has not given the key.
    program_error: parking_lot::Mutex<Option<String>>,
}

/// The answer to each request that a locked manager cannot serve.
pub(crate) fn locked() -> Status {
    Status::unavailable(
        "this manager is locked; unlock it with 'keyhole cluster unlock' on its machine",
    )
}

impl LockedApi {
    /// Each unlock attempt is flushed to `audit` at once.
    pub(crate) fn new(sealed: SealedStore, audit: Arc<AuditLog>) -> Result<Self, String> {
        let cluster = sealed.identity().cluster.parse::<ClusterId>().map_err(|e| e.to_string())?;
        let input = InputKey::generate().map_err(|e| e.to_string())?;
        Ok(Self(Arc::new(UnlockProgress {
            sealed,
            cluster,
            input,
            audit,
            kek: Mutex::default(),
            opened: watch::Sender::new(false),
            program_error: parking_lot::Mutex::default(),
        })))
    }

    /// Waits until the right key was given.
    pub(crate) async fn opened(&self) {
        // `wait_for` fails only if the sender was dropped, but `self` has the sender.
        let _ = self.0.opened.subscribe().wait_for(|opened| *opened).await;
    }

    /// Returns the key that opens the store. `None` if no operator has given it yet.
    pub(crate) async fn into_key(self) -> Option<Kek> {
        self.0.kek.lock().await.take()
    }

    pub(super) fn seal_key<T>(&self, request: &Request<T>) -> Reply<v1::SealKey> {
        require_admin(request)?;
        Ok(v1::SealKey {
            cluster: self.0.cluster.to_string(),
            manager: self.0.sealed.identity().manager.clone(),
            public_key: self.0.input.public().to_vec().into(),
            ..v1::SealKey::default()
        })
    }

    pub(super) fn status<T>(&self, request: &Request<T>) -> Reply<v1::ClusterInfo> {
        require_admin(request)?;
        let program_error =
            self.0.program_error.lock().as_ref().map(|reason| format!(" ({reason})"));
        Ok(v1::ClusterInfo {
            id: self.0.cluster.to_string(),
            locked: true,
            health: locked().message().to_owned() + &program_error.unwrap_or_default(),
            ..v1::ClusterInfo::default()
        })
    }

    pub(super) async fn unlock_with_request(
        &self,
        request: Request<v1::UnlockRequest>,
    ) -> Reply<v1::UnlockReply> {
        let by = require_admin(&request)?;
        let mut slot = self.0.kek.lock().await;
        if *self.0.opened.borrow() {
            return Ok(v1::UnlockReply {});
        }
        let key = self.open(request.get_ref())?;
        let kek = Kek::from_key(key, UNLOCK_KEY);
        if !self.0.sealed.opens_with(&kek) {
            tracing::warn!(?by, "a wrong unlock key was given");
            self.0.audit.record_refusal(&by, act::Unlock::NAME, "a wrong unlock key");
            self.0.audit.flush();
            tokio::time::sleep(WRONG_KEY_DELAY).await;
            return Err(Status::permission_denied(
                "invalid key provided: it does not unlock this manager's database; if the unlock \
                 key was rotated while this manager was down, use the previous key",
            ));
        }
        self.accept(&mut slot, kek, &by, None);
        Ok(v1::UnlockReply {})
    }

    /// Tries the key from the `--unlock-with` program. Returns whether it opens the database.
    pub(crate) async fn unlock_with_program_key(
        &self,
        program: &str,
        key: keyhole_secmem::Key32,
    ) -> bool {
        let mut slot = self.0.kek.lock().await;
        let kek = Kek::from_key(key, UNLOCK_KEY);
        let is_valid = self.0.sealed.opens_with(&kek);
        if is_valid && !*self.0.opened.borrow() {
            let by = Actor::Manager(self.0.sealed.identity().member);
            self.accept(&mut slot, kek, &by, Some(program));
        }
        is_valid
    }

    /// Sets the program's error for the status. Returns whether it has changed.
    pub(crate) fn set_program_error(&self, reason: String) -> bool {
        let mut program_error = self.0.program_error.lock();
        let has_changed = program_error.as_deref() != Some(reason.as_str());
        *program_error = Some(reason);
        has_changed
    }

    fn accept(&self, slot: &mut Option<Kek>, kek: Kek, by: &Actor, program: Option<&str>) {
        self.0.audit.record_unlock(by, program);
        self.0.audit.flush();
        *slot = Some(kek);
        self.0.opened.send_replace(true);
    }

    fn open(&self, request: &v1::UnlockRequest) -> Reply<keyhole_secmem::Key32> {
        let sealed = request.key.as_ref().ok_or_else(|| invalid("no key was sent"))?;
        let info = input_info(&self.0.cluster, &self.0.sealed.identity().manager, None);
        let opened = self.0.input.opener(info).open_unlock_key(sealed).map_err(|error| {
            Status::failed_precondition(format!(
                "cannot decrypt the unlock key in the request ({error}); if the manager has just \
                 restarted, run the command again"
            ))
        })?;
        parse_unlock_key(opened.as_slice()).map_err(|error| match error {
            keyhole_wire::unlock_key::UnlockKeyError::Lock(error) => {
                internal("cannot lock the key in memory", error)
            }
            error => invalid(error),
        })
    }
}

/// Returns the caller, if it is a local process of root or of a member of the group `keyhole`. A
/// locked manager refuses all others.
fn require_admin<T>(request: &Request<T>) -> Reply<Actor> {
    match Caller::from_request(request) {
        caller @ Caller::Local(peer) if peer.is_admin() => Ok(caller.actor()),
        _ => Err(Status::permission_denied(
            "only root and members of the group 'keyhole' may unlock this manager, on its machine",
        )),
    }
}
