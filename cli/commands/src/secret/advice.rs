//! What to do about a task that still has an old version.
//!
//! Invariant: every suggested command is safe to copy blindly. `reads=each-use` would hide a
//! program that reads only at startup. A signal kills a program that does not expect it, and so may a
//! unit's own reload, which is therefore only mentioned.

use keyhole_domain::{HoldKind, OnRotate, ReadPattern, SecretName, rollback_command, shell_quote};
use keyhole_proto::v1;
use keyhole_proto::v1::rollout_info::Phase;
use keyhole_wire::records::hold_kind_from_proto;

use super::readers::{outdated, task_location};

/// As [`lines`], unless the new version has broken a service: reloading others would spread it.
pub(crate) fn next_steps(secret: &v1::SecretDelivery, rollouts: &[v1::RolloutInfo]) -> Vec<String> {
    let mut steps = Vec::new();
    for failed in rollouts.iter().filter(|rollout| rollout.phase() == Phase::Failed) {
        steps.push(failure_warning(failed));
        steps.extend(failed.advice.iter().map(|line| format!("  {line}")));
    }
    if !steps.is_empty() {
        return steps;
    }
    let skipped = rollouts.iter().filter_map(|rollout| {
        Some(format!("{}: {}", rollout.service, rollout.restart_warning.as_ref()?))
    });
    skipped.chain(lines(secret, rollouts)).collect()
}

pub(crate) fn failure_warning(failed: &v1::RolloutInfo) -> String {
    let service =
        if failed.service.is_empty() { "a service outside your scope" } else { &failed.service };
    if failed.has_fallen_back {
        return format!("{service} {}.", failed.summary.as_deref().unwrap_or("fell back"));
    }
    format!("The latest change failed in {service}, so do not reload or restart other tasks yet.")
}

/// The advice for the first outdated task. Empty if there is none.
pub(crate) fn lines(secret: &v1::SecretDelivery, rollouts: &[v1::RolloutInfo]) -> Vec<String> {
    let Some((task, reads)) = secret
        .tasks
        .iter()
        .filter(|task| task.connected && outdated(task).next().is_some())
        .filter_map(|task| Some((task, task.reads.as_ref()?)))
        // A single mounted file is an exception, whose advice would not suit the other tasks.
        .min_by_key(|(task, _)| {
            outdated(task).any(|holder| hold_kind_from_proto(holder) == HoldKind::Mount)
        })
    else {
        return Vec::new();
    };
    let service = &task.service;
    let rollout = rollouts.iter().find(|rollout| rollout.service == *service);
    if rollout.is_some_and(|rollout| rollout.phase() == Phase::Held) {
        return vec![format!(
            "Do not reload or restart {service} while its certificate does not match its key; see 'keyhole status'."
        )];
    }
    if !task.is_revoked && rollout.is_some_and(|rollout| rollout.is_notifying) {
        return vec![format!(
            "Keyhole is notifying the tasks of {service} in turn. Check 'keyhole status' before you reload a task yourself."
        )];
    }
    // A restart by hand would take down the replicas that a paused rollout protects.
    if !task.is_revoked && task.on_rotate.parse().is_ok_and(OnRotate::is_restart) {
        return vec![format!(
            "Keyhole restarts the tasks of {service} where it can. Check 'keyhole status' before \
             you restart a task yourself."
        )];
    }

    let holds = |kind| outdated(task).any(|holder| hold_kind_from_proto(holder) == kind);
    let is_fixed_at_start = holds(HoldKind::Variable) || holds(HoldKind::Mount);
    let needs_restart = task.is_revoked || holds(HoldKind::InitContainer) || is_fixed_at_start;
    let is_resolved_by = |pattern: ReadPattern| {
        outdated(task).all(|holder| !pattern.counts(hold_kind_from_proto(holder)))
    };
    let was_reloaded = !needs_restart
        && outdated(task).all(|holder| {
            let has_reread =
                reads.version == task.version && hold_kind_from_proto(holder) == HoldKind::Orphan;
            reads.told_at > holder.at || has_reread
        });
    let can_restart =
        [&reads.unit, &reads.container, &task.pod].iter().any(|name| !name.is_empty());
    let is_only_in_children = is_resolved_by(ReadPattern::IgnoreForks);
    let mut lines = vec![format!("To update {}:", task_location(task))];
    if task.is_revoked {
        lines.push(format!(
            "  first:   check that it can start without this secret, which it no longer gets; see \
             'keyhole service ps {service}'"
        ));
    }
    if !was_reloaded {
        if reads.has_window && !needs_restart {
            lines.push(format!("  first:   keyhole service open-window {service}"));
        }
        lines.push(format!("  now:     {}", immediate_action(task, reads, needs_restart)));
    } else if is_only_in_children {
        // A server that has rejected the new version, as nginx may, would not start with it.
        lines.push(
            "  now:     it was reloaded, so wait for its old workers; do not restart it".to_owned(),
        );
    } else {
        if reads.version != task.version {
            lines.push(
                "  wait:    if it reads the file only on demand, until it next does".to_owned(),
            );
        }
        lines.push("  first:   a reload has not helped, so check its log for errors".to_owned());
        lines.push(format!("  then:    {}", immediate_action(task, reads, true)));
    }
    let needs_restarts = is_fixed_at_start || (was_reloaded && can_restart && !is_only_in_children);
    if needs_restarts && !task.is_revoked {
        lines.push(format!("  always:  keyhole service update --on-rotate restart {service}"));
    }
    if needs_restart {
        return lines;
    }

    let may_add_reload = task.on_rotate.is_empty() && !was_reloaded;
    if may_add_reload && reads.unit.is_empty() {
        lines.push(
            "  always:  let Keyhole notify it; see --on-rotate in 'keyhole service update --help'"
                .to_owned(),
        );
    } else if may_add_reload {
        lines.push(format!("  always:  keyhole service update --on-rotate restart {service}"));
        lines.push("If 'systemctl reload' makes the program reread the file, use reload instead of restart.".to_owned());
    }
    if is_only_in_children {
        lines.push(
            "Only child processes have the old version. Check the program's log to confirm that \
             it accepted the new version."
                .to_owned(),
        );
        if secret.previous != 0 {
            let command = rollback_command(&[(&secret.name, secret.previous)]);
            lines.push(format!(
                "If it did not, roll back every secret of that change, as in: {command}"
            ));
        }
        lines.push(format!(
            "If the children never use the secret, unlike the workers of nginx or HAProxy: {}",
            set_reads_command(secret, task, ReadPattern::IgnoreForks)
        ));
    } else if reads.opens_repeatedly && !reads.has_window && is_resolved_by(ReadPattern::EachUse) {
        lines.push(format!(
            "The program opens the file repeatedly. Run this only if it rereads the file at each \
             use, or old versions go unreported: {}",
            set_reads_command(secret, task, ReadPattern::EachUse)
        ));
    }
    lines
}

fn immediate_action(
    task: &v1::TaskDelivery,
    reads: &v1::SecretReads,
    needs_restart: bool,
) -> String {
    let action = if needs_restart { "restart" } else { "reload or restart" };
    match (reads.unit.as_str(), reads.container.as_str()) {
        ("", "") if task.pod.is_empty() => format!("{action} the program"),
        ("", "") if needs_restart => {
            "replace the pod, as with 'kubectl rollout restart'".to_owned()
        }
        ("", "") => "reload the program, or replace the pod".to_owned(),
        ("", container) => format!("{action} the container {container}"),
        (unit, _) if task.on_rotate == "reload" && !needs_restart => {
            format!("systemctl reload {}", shell_quote(unit))
        }
        (unit, _) => format!("systemctl restart {}", shell_quote(unit)),
    }
}

fn set_reads_command(
    secret: &v1::SecretDelivery,
    task: &v1::TaskDelivery,
    reads: ReadPattern,
) -> String {
    let source = if task.template.is_empty() { &secret.name } else { &task.template };
    // A revoked file has no target, and a template may be outside the caller's scope.
    if task.target.is_empty() || source.parse::<SecretName>().is_err() {
        return format!("set reads={reads} on its grant");
    }
    let grant = shell_quote(&format!("source={source},target={},reads={reads}", task.target));
    format!("keyhole service update --secret-add {grant} {}", task.service)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(reads: v1::SecretReads) -> String {
        advice_during(reads, &[])
    }

    fn advice_during(reads: v1::SecretReads, rollouts: &[v1::RolloutInfo]) -> String {
        let kind = reads.holders.first().map_or(0, |holder| holder.kind);
        let holders = vec![v1::Holder { version: 1, pid: 5, kind, ..Default::default() }];
        let task = v1::TaskDelivery {
            service: "web".into(),
            hostname: "box".into(),
            target: "tls/key".into(),
            version: 2,
            connected: true,
            reads: Some(v1::SecretReads { holders, ..reads }),
            ..Default::default()
        };
        lines(
            &v1::SecretDelivery { name: "key".into(), tasks: vec![task], ..Default::default() },
            rollouts,
        )
        .join("\n")
    }

    #[test]
    fn no_reload_is_advised_that_keyhole_holds_back_or_has_tried() {
        let unit = v1::SecretReads { unit: "web.service".into(), ..Default::default() };
        for (phase, is_notifying) in [(Phase::Held, false), (Phase::Waiting, true)] {
            let rollout = v1::RolloutInfo {
                service: "web".into(),
                phase: phase.into(),
                is_notifying,
                ..Default::default()
            };
            let text = advice_during(unit.clone(), &[rollout]);
            assert!(text.contains("keyhole status") && !text.contains("systemctl"), "{text}");
        }
        let holders = vec![v1::Holder { kind: v1::HoldKind::Fork.into(), ..Default::default() }];
        let text = advice(v1::SecretReads { told_at: 1, holders, ..unit.clone() });
        assert!(!text.contains("systemctl"), "a server may have rejected the version: {text}");
        let text = advice(v1::SecretReads { told_at: 1, ..unit });
        assert!(
            text.contains("systemctl restart web") && !text.contains("rotate reload"),
            "{text}"
        );
    }

    #[test]
    fn a_task_without_the_secret_is_warned_before_a_restart() {
        let holders = vec![v1::Holder { version: 1, pid: 5, ..Default::default() }];
        let reads = v1::SecretReads { unit: "web.service".into(), holders, ..Default::default() };
        let task = v1::TaskDelivery {
            version: 2,
            connected: true,
            is_revoked: true,
            reads: Some(reads),
            ..Default::default()
        };
        let lines = lines(&v1::SecretDelivery { tasks: vec![task], ..Default::default() }, &[]);
        assert!(lines[1].contains("can start without this secret"), "{lines:?}");
        assert!(lines[2].contains("systemctl restart web"), "{lines:?}");
    }

    #[test]
    fn a_file_that_is_bound_to_another_path_needs_a_restart() {
        let holders = vec![v1::Holder { kind: v1::HoldKind::Mount.into(), ..Default::default() }];
        let text =
            advice(v1::SecretReads { container: "web".into(), holders, ..Default::default() });
        assert!(text.contains("--on-rotate restart") && !text.contains("reload"), "{text}");
    }

    #[test]
    fn a_restart_comes_first_and_each_use_needs_evidence() {
        let unit = v1::SecretReads { unit: r"a\x2db.service".into(), ..Default::default() };
        let expected = r"To update web on box (a\x2db.service):
  now:     systemctl restart 'a\x2db.service'
  always:  keyhole service update --on-rotate restart web
If 'systemctl reload' makes the program reread the file, use reload instead of restart.";
        assert_eq!(advice(unit.clone()), expected);
        let repeated = advice(v1::SecretReads { opens_repeatedly: true, ..unit });
        assert!(repeated.starts_with(expected), "{repeated}");
        assert!(repeated.ends_with("--secret-add source=key,target=tls/key,reads=each-use web"));
    }
}
