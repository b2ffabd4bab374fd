//! Holds Keyhole's word against what the clients see.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use keyhole_tests::wait;

use super::advice::{self, Operator, Status};
use super::login::Login;
use super::site::Site;
use super::{RECOVERY_TIMEOUT, guides};

const STATUS_INTERVAL: Duration = Duration::from_secs(2);

/// Checks a success that was reported just now: each replica that answers has the current value.
pub(super) fn check_success(site: &Site, secret: &str, claim: &str) {
    let current = || site.values.lock().unwrap().current.get(secret).cloned();
    let Some(text) = current() else { return };
    let scope = if secret == "site.crt" { "proxy/" } else { "web/" };
    let answers = site.clients.answers_after(scope, SystemTime::now());
    if current().as_ref() != Some(&text) {
        return;
    }
    for (replica, answer) in answers.iter().filter(|(_, answer)| !answer.contains(&text)) {
        site.fault(format!("{claim}, but {replica} serves {answer} instead of {text}"));
    }
}

/// Checks each `Nothing needs you` while the year goes on, and logs the problems in between.
pub(super) fn while_watching_status(site: &Site, year: impl FnOnce()) {
    /// Also ends the watch after a panic.
    struct End<'a>(&'a AtomicBool);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let has_ended = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut known = String::new();
            while !has_ended.load(Ordering::Relaxed) {
                let text = check_status(site).to_string();
                for line in text.lines().filter(|line| !known.lines().any(|old| old == *line)) {
                    site.log(&format!("status: {line}"));
                }
                known = text;
                thread::sleep(STATUS_INTERVAL);
            }
        });
        let _end = End(&has_ended);
        year();
    });
}

fn check_status(site: &Site) -> Status {
    let start = SystemTime::now();
    let before = site.values.lock().unwrap().current.clone();
    let status = Status::fetch(site);
    if status.is_clear {
        site.clients.record_all_clear(start);
        for (secret, text) in before {
            if site.values.lock().unwrap().current.get(secret) == Some(&text) {
                check_success(site, secret, "nothing needs attention");
            }
        }
    }
    status
}

/// Runs the nightly backup, and waits for a clear status. A good value has to arrive by itself.
pub(super) fn settle(site: &Site) {
    guides::back_up(site);
    let mut operator = Operator::default();
    wait::until_within(RECOVERY_TIMEOUT, "a clear status", || {
        let status = check_status(site);
        for service in ["web", "nginx", "shop_web"] {
            operator.end_fallback(site, &status, service);
        }
        if status.is_clear { Ok(()) } else { Err(status.to_string()) }
    });
    if advice::has_bad_value(site) {
        site.fault("nothing needs attention, but the current value is bad".to_owned());
    }
    site.failed_services.lock().unwrap().clear();
    site.values.lock().unwrap().has_had_bad_pw = false;
    site.clients.wait_until_serving("");
    site.log("settled");
}

/// A machine that has died with an old password delays its revocation, and so the next rotation. That
/// warning is true, and must be over before a rotation counts as quiet.
pub(super) fn wait_for_free_role(site: &Site) {
    let query = "SELECT FROM pg_roles WHERE rolname IN ('shop_a', 'shop_b') AND NOT rolcanlogin";
    let psql = "setpriv --reuid postgres env -C / psql";
    site.host("database").until(&format!(r#"{psql} -c "{query}" | grep '1 row'"#));
}

/// Waits until the next scheduled rotation has revoked the password of `web`. Nothing else happens
/// meanwhile, so any warning is a false alarm.
pub(super) fn wait_for_quiet_rotation(site: &Site) {
    let answer = site.clients.next_success(&site.clients.replicas("web/")[0]);
    let (_, url) = answer.split_once(' ').unwrap();
    let login = Login::new(site.host("database"), url);
    let mut alarm = None;
    wait::until_within(RECOVERY_TIMEOUT, "the scheduled rotation", || {
        let status = Status::fetch(site);
        if status.problems.iter().any(|problem| problem.severity != "note") {
            alarm.get_or_insert_with(|| status.to_string());
        }
        if login.is_revoked() { Ok(()) } else { Err(status.to_string()) }
    });
    if let Some(alarm) = alarm {
        site.fault(format!("a healthy site shows a warning: {alarm}"));
    }
    settle(site);
}
