//! The times of the automatic raise, and what operators are told about them.

use super::*;
use crate::fixture::{apply, init_cluster, member};
use crate::{KeySeal, MemberKeys};

const SECOND: Duration = Duration::from_secs(1);

fn upgraded(uptime: Duration) -> ManagerRelease {
    ManagerRelease::Running { version: "0.8.0".to_owned(), level: NEWEST_LEVEL, uptime }
}

fn older() -> ManagerRelease {
    ManagerRelease::Running { version: "0.7.0".to_owned(), level: 6, uptime: Duration::MAX }
}

/// The raise of a cluster at `level`, whose three managers have said this.
fn raise(level: u32, releases: [ManagerRelease; 3]) -> Option<PendingRaise> {
    let mut state = State::default();
    apply(&mut state, Command::Init(Box::new(init_cluster())));
    apply(&mut state, Command::RaiseLevel { level, members: [1].into() });
    for id in [2, 3] {
        let seal = || KeySeal { enc: vec![1], ciphertext: vec![2] };
        let keyring = [(1, seal())].into();
        let keys = MemberKeys { ca: seal(), keyring, ca_number: 0, unlock: None };
        apply(&mut state, Command::AddMember { member: member(id), keys });
    }
    PendingRaise::new(&state, &(1..).zip(releases).collect())
}

/// As [`raise`], beside two managers that were upgraded long ago.
fn beside_upgraded(level: u32, third: ManagerRelease) -> PendingRaise {
    raise(level, [upgraded(Duration::MAX), upgraded(Duration::MAX), third]).unwrap()
}

fn raise_to(level: u32) -> Command {
    Command::RaiseLevel { level, members: [1, 2, 3].into() }
}

#[track_caller]
fn assert_waits(pending: &PendingRaise, words: &str) {
    assert_eq!(pending.due_command(), None);
    for text in [pending.refusal(), pending.status_line().0] {
        assert!(text.contains(words), "{text}");
    }
}

#[test]
fn from_the_floor_up_the_raise_comes_an_hour_after_the_last_upgrade() {
    for level in [5, 6] {
        assert_waits(&beside_upgraded(level, upgraded(SECOND)), "to 7 in 60 min");
        let almost = beside_upgraded(level, upgraded(DOWNGRADE_PERIOD - SECOND));
        assert_waits(&almost, "to 7 in 1 min");
        assert_eq!(almost.requested_command(7), Ok(raise_to(7)));
        let due = beside_upgraded(level, upgraded(DOWNGRADE_PERIOD));
        assert_eq!(due.due_command(), Some(raise_to(7)));
    }
    assert_eq!(raise(NEWEST_LEVEL, [(); 3].map(|()| upgraded(SECOND))), None);
}

#[test]
fn from_the_floor_up_the_raise_waits_for_every_manager() {
    for level in [5, 6] {
        for (third, words) in [
            (older(), "m3 (m3:7070) runs keyhole 0.7.0"),
            (ManagerRelease::Silent(Duration::MAX), "m3 (m3:7070) is unreachable"),
        ] {
            let pending = beside_upgraded(level, third);
            assert_waits(&pending, words);
            assert!(pending.requested_command(7).unwrap_err().contains(words));
        }
    }
}

#[test]
fn below_the_floor_the_raise_waits_only_until_older_managers_have_been_silent_for_a_minute() {
    assert_eq!(beside_upgraded(4, upgraded(Duration::ZERO)).due_command(), Some(raise_to(7)));
    for (third, words) in [
        (older(), "m3 (m3:7070) runs keyhole 0.7.0"),
        (ManagerRelease::Silent(SILENCE_TIMEOUT - SECOND), "to 7 in 2 s"),
    ] {
        let pending = beside_upgraded(4, third);
        assert_waits(&pending, words);
        assert!(pending.requested_command(7).is_err());
    }
    let silent = || ManagerRelease::Silent(SILENCE_TIMEOUT);
    assert_eq!(beside_upgraded(4, silent()).due_command(), Some(raise_to(7)));
    let minority = raise(4, [upgraded(Duration::MAX), silent(), silent()]).unwrap();
    assert_waits(&minority, "m2 (m2:7070) is unreachable, and m3");
}

#[test]
fn a_requested_raise_keeps_the_way_back_and_never_turns_fallbacks_on() {
    let requested = |level| beside_upgraded(level, upgraded(SECOND)).requested_command(6);
    assert_eq!(requested(5), Ok(raise_to(6)));
    assert_eq!(requested(4), Ok(raise_to(7)));
}

#[test]
fn only_below_the_floor_an_older_manager_should_lead() {
    assert_eq!(beside_upgraded(4, older()).preferred_leader(), Some(3));
    assert!(beside_upgraded(4, older()).refusal().contains("or a manager that is not upgraded"));
    assert_eq!(beside_upgraded(4, ManagerRelease::Silent(SECOND)).preferred_leader(), None);
    assert_eq!(beside_upgraded(5, older()).preferred_leader(), None);
}
