//! A minimal state for unit tests.

use keyhole_domain::{Labels, SecretId, Timestamp};
use keyhole_state::{Actor, Command, Envelope, SealedValue, State, fixture};

/// A cluster at level 3 whose only secret is `db`.
pub(crate) fn state_with_secret() -> (State, SecretId) {
    let mut state = State::default();
    apply(&mut state, Command::Init(Box::new(fixture::init_cluster())));
    apply(&mut state, Command::RaiseLevel { level: 3, members: [1].into() });
    let id = SecretId::from_entropy([1; 16]);
    let name = "db".parse().unwrap();
    let value = SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None };
    apply(&mut state, Command::CreateSecret { id, name, labels: Labels::default(), value });
    (state, id)
}

pub(crate) fn apply(state: &mut State, command: Command) {
    let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    state.apply(state.index() + 1, &Envelope { at: Timestamp(1), actor, via: 1, command }).unwrap();
}
