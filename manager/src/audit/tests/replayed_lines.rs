//! Which lines a restarted manager takes for its own.

use super::*;

/// Whether a restarted manager takes the line of `event` for its own, after `from` became `to` in it.
fn is_recognised(event: &Event, from: &str, to: &str) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let line = event.lines().remove(0);
    assert!(line.contains(from), "{line}");
    let audit = opened(dir.path());
    audit.shared.write(audit.lock(), [line.replacen(from, to, 1)]);
    drop(audit);
    let audit = opened(dir.path());
    audit.resume_after(event.index - 1);
    audit.record_applied([event]);
    let (problems, _) = verified(dir.path(), &[checkpoint(&audit)]);
    assert_eq!(problems.is_empty(), lines(dir.path()).len() == 1, "{problems:?}");
    problems.is_empty()
}

#[test]
fn another_release_may_word_a_line_differently() {
    let event = large_record(5, &["rotated".to_owned()]);
    assert!(is_recognised(&event, r#""details":["rotated"#, r#""details":["changed"#));
    assert!(is_recognised(&event, r#""objects":["db"#, r#""objects":["secret db"#));
}

#[test]
fn a_line_with_another_event_is_found() {
    let event = large_record(5, &["rotated".to_owned()]);
    for (from, to) in [
        (r#""uid":0"#, r#""uid":1"#),
        ("14:13:20", "14:13:21"),
        ("secret.create", "secret.rm"),
        (r#""outcome":"done""#, r#""outcome":"refused""#),
        (r#""via":2"#, r#""via":3"#),
        (r#""text":"rotated""#, r#""text":"changed""#),
    ] {
        assert!(!is_recognised(&event, from, to), "{to}");
    }
}

#[test]
fn only_the_line_of_an_old_command_may_lack_its_facts() {
    for may_predate_facts in [false, true] {
        let event = Event { may_predate_facts, ..record(5) };
        let line = event.lines().remove(0);
        let facts = &line[line.find(r#","facts":"#).unwrap()..];
        assert_eq!(is_recognised(&event, facts, "}"), may_predate_facts);
        assert!(!is_recognised(&event, "secret.create", "secret.rm"));
    }
}
