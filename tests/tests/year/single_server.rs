//! What people do with a virtual machine that has a whole cluster. Its clock is ahead by all its pauses.

use std::fs;
use std::sync::Arc;

use keyhole_tests::{clock, wait};

use super::RECOVERY_TIMEOUT;
use super::clients::Cause;
use super::guides::scope_of;
use super::host::Host;
use super::login::Login;
use super::site::Site;
use crate::cluster::linearizability::Rng;

/// The end of a booted snapshot's address.
const COPY_NUMBER: usize = 98;
const LIBRARY: &str = "/usr/lib/libfaketimeMT.so.1";
const VERSION: &str = "keyhole secret inspect -f '{{.CurrentVersion}}' shop_db_login";

/// Boots a snapshot beside its original. If it is `old`, the original has rotated its password since.
pub(super) fn boot_snapshot(site: &Site, age: &str, rng: &mut Rng) {
    let (host, _claim) = site.claim_host("single", rng);
    let copy = power_cycle(site, &host, || host.snapshot(COPY_NUMBER));
    if age == "old" {
        rotate(site, &host);
    }
    let version = host.until(VERSION);
    site.log(&format!("a snapshot of {} boots", host.name));
    copy.power_on(Some(&site.laptop));
    // A real machine has its network before the rotator starts.
    copy.until("systemctl restart keyhole-rotator");
    copy.until("keyhole secret rotate --wait --wait-timeout 2m shop_db_login | grep created");
    if host.until(VERSION) != version {
        site.fault(format!("the snapshot has replaced the password of {}", host.name));
    }
    rotate(site, &host);
    copy.cut_power(&site.laptop);
}

pub(super) fn stay_off(site: &Site, days: &str, rng: &mut Rng) {
    let (host, _claim) = site.claim_host("single", rng);
    host.share("faketime", &fs::read(clock::library()).unwrap());
    let earlier = host.ok("sed -n 's/^FAKETIME=+\\(.*\\)d/\\1/p' /etc/default/keyhole | tail -n 1");
    let offset = earlier.parse().unwrap_or(0) + days.parse::<i32>().unwrap();
    let settings = clock::moved_clock_settings(LIBRARY, offset);
    let set_clock = format!("install /tmp/test/faketime {LIBRARY} && cat >>/etc/default/keyhole");
    host.ok_with(&set_clock, &settings);
    site.log(&format!("{} is off for {days} days", host.name));
    power_cycle(site, &host, || ());
    // The password is overdue, but a project's rotations wait for the night. So do what `status` advises.
    rotate(site, &host);
}

fn power_cycle<T>(site: &Site, host: &Arc<Host>, while_off: impl FnOnce() -> T) -> T {
    let outage = site.clients.disturb(&scope_of(host), Cause::Down);
    host.shut_down();
    let result = while_off();
    host.power_on(Some(&site.laptop));
    site.clients.recover(outage);
    result
}

fn rotate(site: &Site, host: &Arc<Host>) {
    let restart = site.clients.disturb(&scope_of(host), Cause::Down);
    let login = current_login(site, host);
    host.until("keyhole secret rotate --wait=false shop_db_login");
    wait_for_revocation(host, &login);
    site.clients.recover(restart);
}

fn current_login(site: &Site, host: &Arc<Host>) -> Login {
    let url = host.until("docker exec shop-web-1 cat /run/secrets/db_login | jq -er .url");
    site.values.lock().unwrap().confidential.insert(url.clone());
    Login::new(Arc::clone(host), &url)
}

fn wait_for_revocation(host: &Host, login: &Login) {
    wait::until_within(RECOVERY_TIMEOUT, "the revocation on the single server", || {
        if login.is_revoked() { Ok(()) } else { Err(host.run("keyhole status").stdout) }
    });
}
