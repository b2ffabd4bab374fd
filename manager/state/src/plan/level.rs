//! Plans `cluster update --level`.

use keyhole_domain::min_level;

use crate::State;

/// What a request for a cluster level does.
#[derive(Debug, PartialEq, Eq)]
pub enum LevelPlan {
    Raise {
        warnings: Vec<String>,
    },
    /// The cluster is above that level. This is no error, so that an older playbook still runs.
    Keep {
        warning: String,
    },
}

pub fn plan_level(state: &State, level: u32) -> LevelPlan {
    let current = state.level();
    if level < current {
        let warning = format!(
            "the cluster stays at level {current}, which includes all features of level {level}"
        );
        return LevelPlan::Keep { warning };
    }
    let turns_fallbacks_on = current < min_level::FALLBACKS && level >= min_level::FALLBACKS;
    let warnings = if turns_fallbacks_on { fallback_warnings(state) } else { Vec::new() };
    LevelPlan::Raise { warnings }
}

/// Lists single replicas too, because their number can change at any time.
fn fallback_warnings(state: &State) -> Vec<String> {
    let mut warnings = vec![
        "from now on, a service with --on-rotate and several replicas falls back to its last \
         working versions when a new value fails. That breaks a script that rotates a password \
         before it changes the database. Alert rules that were copied from Keyhole 0.5 do not \
         report a fallback"
            .to_owned(),
    ];
    let services = state.services().values().filter(|service| service.spec.on_rotate().is_some());
    let mut names = Vec::from_iter(services.map(|service| service.name.as_str()));
    names.sort_unstable();
    if !names.is_empty() {
        warnings.push(format!(
            "with several replicas, these services may now fall back: {}",
            names.join(", ")
        ));
        warnings.push(format!(
            "to let them pause as before, add update-failure-action = \"pause\" to those that are \
             in a service file, and run: for service in {}; do keyhole service update \
             --update-failure-action pause $service; done",
            names.join(" ")
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::plan::testing::TestCluster;

    #[test]
    fn only_a_raise_across_level_5_warns_of_fallbacks() {
        let (mut cluster, []) = TestCluster::with_secrets([]);
        let warnings = |state: &State, level| match plan_level(state, level) {
            LevelPlan::Raise { warnings } => warnings.len(),
            keep => panic!("{keep:?}"),
        };
        assert_eq!([3, 4, 5, 6].map(|level| warnings(&cluster.state, level)), [0, 0, 1, 1]);

        cluster.apply(Command::RaiseLevel { level: 5, members: [1].into() });
        assert_eq!([5, 6].map(|level| warnings(&cluster.state, level)), [0, 0]);
        assert!(matches!(plan_level(&cluster.state, 4), LevelPlan::Keep { .. }));
    }
}
