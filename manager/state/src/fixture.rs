//! Sample data for tests and simulations: the first command of a cluster, and its managers. The
//! keys are dummies that nobody can decrypt.

use keyhole_domain::{ClusterId, Labels, NEWEST_LEVEL, NodeId, SecretId, Timestamp};

use crate::{
    Actor, Command, Envelope, InitCluster, KeySeal, Member, SealedKey, SealedValue, State,
    TokenRecord,
};

/// A voting manager with this Raft id. The id can be at most 155, because 100 is added to it in a
/// `u8`.
#[must_use]
pub fn member(id: u8) -> Member {
    Member {
        id: id.into(),
        node: NodeId::from_entropy([100 + id; 16]),
        hostname: format!("m{id}"),
        address: format!("m{id}:7070"),
        seal_key: [id; 32],
        voter: true,
    }
}

/// The first command of a cluster whose only manager has Raft id 1.
#[must_use]
pub fn init_cluster() -> InitCluster {
    let seal = KeySeal { enc: vec![1; 32], ciphertext: vec![2; 48] };
    let key = SealedKey { seals: [(1, seal)].into() };
    let token = TokenRecord { hash: [0; 32], salt: [0; 32], epoch: 1 };
    InitCluster {
        id: ClusterId::from_entropy([0; 16]),
        ca_certificate: vec![1, 2, 3],
        ca_key: key.clone(),
        value_key: key,
        worker_token: token.clone(),
        manager_token: token,
        certificate_seconds: 86_400,
        member: member(1),
    }
}

/// A cluster whose only secret is `db`.
#[expect(clippy::unwrap_used, reason = "the name is valid")]
pub fn state_with_secret() -> (State, SecretId) {
    let mut state = State::default();
    apply(&mut state, Command::Init(Box::new(init_cluster())));
    apply(&mut state, Command::RaiseLevel { level: NEWEST_LEVEL, members: [1].into() });
    let id = SecretId::from_entropy([1; 16]);
    let name = "db".parse().unwrap();
    let value = SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None };
    apply(&mut state, Command::CreateSecret { id, name, labels: Labels::default(), value });
    (state, id)
}

/// Applies a command as root.
///
/// # Panics
/// If the state refuses it.
#[expect(clippy::unwrap_used, reason = "a refusal fails the test")]
pub fn apply(state: &mut State, command: Command) {
    let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    state.apply(state.index() + 1, &Envelope { at: Timestamp(1), actor, via: 1, command }).unwrap();
}
