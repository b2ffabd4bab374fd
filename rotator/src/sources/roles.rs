//! Which roles a source may change, and which one gets the next password.
//!
//! A *role* is a database user. Its *mark* records the secret and the run that last changed it.

use super::failure::Failure;
use super::server::{RECREATE_ROLES_HINT, Role};
use super::settings::Settings;
use crate::contract::{MakeRequest, NONE_FREE, RunNumber};

/// Whether a role may be changed for this secret. `known` lists the roles of the secret's versions.
pub(super) fn is_owned(role: &Role, settings: &Settings, known: &[String]) -> bool {
    match &role.secret {
        Some(secret) => *secret == settings.name,
        None => {
            !role.can_log_in
                || (role.run.is_some() && settings.roles.iter().any(|name| known.contains(name)))
        }
    }
}

pub(super) fn require_owned(
    role: &Role,
    settings: &Settings,
    known: &[String],
) -> Result<(), Failure> {
    if is_owned(role, settings, known) {
        return Ok(());
    }
    let reason = match &role.secret {
        Some(other) => format!("belongs to the secret {other}"),
        None => "can log in with a password that this rotator did not set".to_owned(),
    };
    Err(Failure::new(format!(
        "the role {} {reason}: choose another role, or take it over with 'keyhole rotator check --adopt {}'",
        role.name, settings.name
    )))
}

/// Checks that a server has all roles, and that the administrator is none of them.
pub(super) fn require_all(
    roles: &[Role],
    settings: &Settings,
    administrator: &str,
) -> Result<(), Failure> {
    for name in &settings.roles {
        if name == administrator {
            return Err(Failure::new(format!(
                "{name} is the rotator's own user, and would be locked out: choose another role"
            )));
        }
        if roles.iter().all(|role| role.name != *name) {
            return Err(Failure::new(format!(
                "there is no user {name} on the server: create it; {RECREATE_ROLES_HINT}"
            )));
        }
    }
    Ok(())
}

/// Only the newest run may change roles.
pub(super) fn reject_stale_run(run: &RunNumber, roles: &[Role]) -> Result<(), Failure> {
    for Role { name, run: last, .. } in roles {
        if let Some(last) = last
            && last > run
        {
            return Err(Failure::new(format!(
                "run {run} is too old: the newer run {last} has already changed {name}"
            )));
        }
    }
    Ok(())
}

/// Chooses the role for the next password. `roles` contains the roles of all servers.
pub(super) fn choose<'a>(
    request: &MakeRequest,
    settings: &'a Settings,
    roles: &[Role],
) -> Result<&'a String, Failure> {
    let active =
        |name: &'a String| roles.iter().filter(move |role| role.name == *name && role.can_log_in);
    // A role that cannot log in is free, even if it is in `keep`.
    if let Some(name) = settings.roles.iter().find(|name| active(name).next().is_none()) {
        return Ok(name);
    }
    for name in settings.roles.iter().filter(|name| !request.keep.contains(name)) {
        // If another incarnation of the cluster set the password, a program may hold it.
        let was_not_delivered = active(name)
            .all(|role| role.run.as_ref().is_some_and(|run| run.is_same_incarnation(&request.run)));
        if request.now || was_not_delivered {
            return Ok(name);
        }
    }
    let role_names = settings.roles.join(" and ");
    if settings.roles.iter().any(|name| request.keep.contains(name)) {
        return Err(Failure::new(format!("{NONE_FREE}: {role_names} are in use")));
    }
    Err(Failure::new(format!(
        "{NONE_FREE}: {role_names} can log in with passwords that Keyhole does not know; disable \
         the login of a role that is unused"
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings() -> Settings {
        let settings = json!({"name": "db", "host": "h", "roles": ["a", "b"], "admin": "/x"});
        Settings::read(settings.as_object().unwrap().clone()).unwrap()
    }

    fn role(name: &str, run: &str, secret: Option<&str>) -> Role {
        Role {
            name: name.into(),
            can_log_in: true,
            run: run.parse().ok(),
            secret: secret.map(str::to_owned),
        }
    }

    #[test]
    fn only_the_newest_run_may_change_a_role() {
        let run = "1795623000-0000000000001207".parse::<RunNumber>().unwrap();
        reject_stale_run(&run, &[role("b", "", None), role("shop_a", run.as_str(), None)]).unwrap();
        let error = reject_stale_run(
            &run,
            &[role("b", "", None), role("shop_a", "1795623000-0000000000001208", None)],
        );
        assert_eq!(
            error.unwrap_err().to_string(),
            "run 1795623000-0000000000001207 is too old: the newer run 1795623000-0000000000001208 has already \
             changed shop_a"
        );
    }

    #[test]
    fn role_marked_by_0_2_belongs_only_to_a_secret_that_used_it() {
        let old = role("a", "7-1", None);
        assert!(is_owned(&old, &settings(), &["b".into()]) && !is_owned(&old, &settings(), &[]));
        assert!(!is_owned(&role("a", "", None), &settings(), &["a".into()]));
        assert!(!is_owned(
            &Role { can_log_in: false, ..role("a", "7-1", Some("other")) },
            &settings(),
            &["a".into()]
        ));
    }

    #[test]
    fn a_password_that_the_managers_cannot_know_is_replaced_only_after_a_leak() {
        let chosen = |run_of_b: &str, now| {
            let request = MakeRequest {
                check: false,
                run: "7-9".parse().unwrap(),
                keep: vec!["a".into()],
                known: vec![],
                now,
                settings: Default::default(),
            };
            choose(&request, &settings(), &[role("a", "7-1", None), role("b", run_of_b, None)])
                .cloned()
                .ok()
        };
        assert_eq!(
            [chosen("7-5", false), chosen("6-5", true)],
            [Some("b".to_owned()), Some("b".to_owned())]
        );
        assert_eq!([chosen("6-5", false), chosen("0-adopted", false)], [None, None]);
    }
}
