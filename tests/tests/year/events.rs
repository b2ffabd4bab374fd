//! The events of a year. Each returns when its own effect is over, and any two may overlap.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use keyhole_tests::{CommandOutput, wait};
use regex::Regex;

use super::advice::{Operator, Status};
use super::clients::Cause;
use super::guides::{self, COMPOSE, scope_of};
use super::host::Host;
use super::login::Login;
use super::site::{Release, Site};
use super::{RECOVERY_TIMEOUT, advice, judge, single_server};
use crate::cluster::linearizability::Rng;

pub(super) struct EventKind {
    pub(super) name: &'static str,
    pub(super) variants: &'static [&'static str],
    pub(super) run: fn(&Site, &str, &mut Rng),
}

const APPLICATIONS: &[&str] = &["web", "proxy", "shop"];
const MACHINES: &[&str] = &["manager", "web", "proxy", "shop", "database"];
/// How `tests/fixtures/rollout/wsgi.py` fails with a value that begins like this.
const FAILURES: &[&str] = &["raise", "exit", "500", "hang"];

pub(super) const SECRET_EVENTS: &[EventKind] = &[
    EventKind { name: "good-value", variants: &["good"], run: rotate },
    EventKind { name: "bad-value", variants: FAILURES, run: rotate },
    EventKind { name: "canary", variants: &["good", "raise", "500"], run: canary },
    EventKind { name: "renewal", variants: &["proxy"], run: renew },
    EventKind { name: "template", variants: &["web"], run: edit_template },
    EventKind { name: "password", variants: &["shop"], run: rotate_shop_password },
    EventKind {
        name: "database-afterwards",
        variants: &["reports"],
        run: change_database_afterwards,
    },
    EventKind { name: "shared-password", variants: &["cache"], run: rotate_shared_password },
];

pub(super) const OTHER_EVENTS: &[EventKind] = &[
    EventKind { name: "deploy", variants: APPLICATIONS, run: deploy },
    EventKind { name: "scale", variants: &["web"], run: scale },
    EventKind { name: "recycle", variants: &["web"], run: recycle_workers },
    EventKind { name: "logrotate", variants: &["proxy"], run: rotate_logs },
    EventKind { name: "crash", variants: APPLICATIONS, run: crash },
    EventKind { name: "database-restart", variants: &["database", "shop"], run: restart_database },
    EventKind { name: "reboot", variants: MACHINES, run: reboot },
    EventKind { name: "power-cut", variants: MACHINES, run: cut_power },
    EventKind { name: "arrival", variants: &["web"], run: arrive },
    EventKind { name: "departure", variants: &["shutdown", "power-cut"], run: depart },
    EventKind { name: "partition", variants: MACHINES, run: partition },
    EventKind { name: "docker-restart", variants: &["shop"], run: restart_docker },
    EventKind { name: "new-manager", variants: &["manager"], run: replace_manager },
    EventKind { name: "new-ca", variants: &["cluster"], run: replace_ca },
    EventKind { name: "removal", variants: &["restore", "reused-name"], run: remove_and_restore },
    EventKind { name: "snapshot", variants: &["fresh", "old"], run: single_server::boot_snapshot },
    EventKind { name: "long-pause", variants: &["35", "120"], run: single_server::stay_off },
];

const WAIT: &str = "--wait=read --wait-timeout 5m";
pub(super) const APPLY_TEMPLATE: &str = "keyhole secret apply --template --trim-newline db_url -";

pub(super) fn is_bad(pw: &str) -> bool {
    FAILURES.iter().any(|failure| pw.starts_with(failure))
}

pub(super) fn new_pw(site: &Site, kind: &str) -> String {
    let random = site.laptop.ok("openssl rand -hex 12");
    site.values.lock().unwrap().confidential.insert(random.clone());
    format!("{kind}-{random}")
}

/// Writes `new.crt` and `new.key` on the laptop, and returns the certificate's fingerprint.
pub(super) fn new_certificate(site: &Site) -> String {
    site.laptop.ok("certificate new site");
    let key_line = site.laptop.ok("sed -n 3p new.key");
    site.values.lock().unwrap().confidential.insert(key_line);
    site.laptop.ok("openssl x509 -in new.crt -outform der | sha256sum | cut -d ' ' -f 1")
}

pub(super) fn url_template(edition: &str) -> String {
    let [user, password, host] = ["user", "password", "host"]
        .map(|field| format!(r#"{{{{ secret "db" | field "{field}" | url }}}}"#));
    format!("postgres://{user}:{password}@{host}/shop?application_name={edition}")
}

/// Repeats a change until the cluster has taken it, and returns the new version.
fn store(site: &Site, secret: &str, command: &str, input: &str) -> (u64, CommandOutput) {
    let stored = Regex::new(&format!(r"(?m)^{secret}: .*?version (\d+)")).unwrap();
    site.values.lock().unwrap().current.remove(secret);
    wait::until_within(RECOVERY_TIMEOUT, command, || {
        let output = site.operate(command, input);
        let version = stored.captures(&output.stdout).ok_or_else(|| output.stdout.clone())?;
        Ok((version[1].parse().unwrap(), output))
    })
}

fn judge_outcome(site: &Site, secret: &str, is_good: bool, output: &CommandOutput) {
    let has_web_failed = site.has_failed("web") || advice::has_bad_value(site);
    let may_fail = match secret {
        "site.crt" => site.has_failed("nginx"),
        // A scheduled password also changes the template's result.
        "db_url" => has_web_failed || output.stdout.contains("was changed again during the wait"),
        _ => has_web_failed,
    };
    match (output.code == 0, is_good) {
        (true, true) => judge::check_success(site, secret, output.stdout.trim_end()),
        (true, false) => site.fault(format!("a bad value has passed: {}", output.stdout)),
        (false, true) if !may_fail => {
            site.fault(format!("a good value has failed: {}", output.stdout));
        }
        (false, _) => {}
    }
}

fn change_pw(site: &Site, kind: &str, options: &str) {
    let _claim = site.claim("pw");
    let pw = new_pw(site, kind);
    let start = SystemTime::now();
    let (version, output) =
        store(site, "pw", &format!("keyhole secret rotate {options} pw -"), &pw);
    site.values.lock().unwrap().pw_versions.insert(version, pw.clone());
    advice::look_up_pw(site);
    // A canary fails without evidence, and so whenever an event gets in the way of its task.
    let canary_machine = Regex::new(r"is in task .* on (\S+)").unwrap().captures(&output.stdout);
    let was_canary_disturbed = canary_machine
        .is_some_and(|machine| site.clients.was_disturbed(&format!("/{}/", &machine[1]), start));
    if output.code == 0 || !was_canary_disturbed {
        judge_outcome(site, "pw", !is_bad(&pw), &output);
    }
}

fn rotate(site: &Site, kind: &str, _: &mut Rng) {
    change_pw(site, kind, WAIT);
}

fn canary(site: &Site, kind: &str, _: &mut Rng) {
    change_pw(site, kind, &format!("--canary=5s {WAIT}"));
}

fn renew(site: &Site, _: &str, _: &mut Rng) {
    let _claim = site.claim("site.crt");
    let fingerprint = new_certificate(site);
    let command = format!("keyhole secret rotate {WAIT} site.crt=new.crt site.key=new.key");
    let (_, output) = store(site, "site.crt", &command, "");
    site.values.lock().unwrap().current.insert("site.crt", fingerprint);
    judge_outcome(site, "site.crt", true, &output);
}

fn edit_template(site: &Site, _: &str, _: &mut Rng) {
    let _claim = site.claim("db_url");
    let edition = site.laptop.ok("date +edition-%s");
    let command = format!("{APPLY_TEMPLATE} {WAIT}");
    let (_, output) = store(site, "db_url", &command, &url_template(&edition));
    site.values.lock().unwrap().current.insert("db_url", edition);
    judge_outcome(site, "db_url", true, &output);
}

/// The guide schedules this for every 30 days. The password of `web` rotates by its own schedule.
fn rotate_shop_password(site: &Site, _: &str, _: &mut Rng) {
    let _claim = site.claim("shop_db_login");
    let host = site.host("shop");
    let url = host.until("docker exec shop-web-1 cat /run/secrets/db_login | jq -er .url");
    site.values.lock().unwrap().confidential.insert(url.clone());
    // A single replica is down while it restarts (G38).
    let restart = site.clients.disturb("shop/", Cause::Down);
    let login = Login::new(host, &url);
    let mut is_requested = false;
    let mut operator = Operator::default();
    wait::until_within(RECOVERY_TIMEOUT, "the revocation of the shop's password", || {
        if !is_requested {
            let said =
                site.operate("keyhole secret rotate --wait --wait-timeout 2m shop_db_login", "");
            is_requested = said.stdout.contains("created");
            if said.stdout.contains("revoked after") && !login.is_revoked() {
                site.fault(format!("a revoked password still works: {}", said.stdout));
            }
        }
        let status = Status::fetch(site);
        operator.end_fallback(site, &status, "shop_web");
        if login.is_revoked() { Ok(()) } else { Err(status.to_string()) }
    });
    site.clients.recover(restart);
}

/// A script rotates first, and the database learns the password up to half a minute later.
fn change_database_afterwards(site: &Site, _: &str, rng: &mut Rng) {
    rotate_before_server(site, "reports_pw", |password| {
        sleep(Duration::from_secs(rng.below(30) as u64));
        let sql = format!("alter role reports password '{password}'");
        wait::until_within(RECOVERY_TIMEOUT, "the new password", || {
            let output = site.host("database").run_with(guides::PSQL, &sql);
            if output.code == 0 { Ok(()) } else { Err(output.stdout) }
        });
    });
}

/// Redis and its clients restart for one secret, and Redis is slower.
fn rotate_shared_password(site: &Site, _: &str, _: &mut Rng) {
    rotate_before_server(site, "cache_pw", |password| {
        let login = "REDISCLI_AUTH=$(cat) redis-cli ping 2>&1 | grep -x PONG";
        wait::until_within(RECOVERY_TIMEOUT, "the new password", || {
            let output = site.host("database").run_with(login, password);
            if output.code == 0 { Ok(()) } else { Err(output.stdout) }
        });
    });
}

/// Gives `web` a password that its server accepts only after `change_server`. From then on the old one is
/// refused, which no probe notices, and all replicas have to come back without a command.
fn rotate_before_server(site: &Site, secret: &str, change_server: impl FnOnce(&str)) {
    // An attempt has all current versions, so it would fail for the wrong reason.
    if advice::has_bad_value(site) {
        change_pw(site, "good", WAIT);
    }
    site.expect_failure("web");
    let outage = site.clients.disturb("web/", Cause::Down);
    let password = new_pw(site, "good");
    store(site, secret, &format!("keyhole secret rotate {secret} -"), &password);
    change_server(&password);
    site.log(&format!("the server has the new {secret}"));
    site.clients.recover(outage);
}

/// The replicas that cannot serve without this machine.
pub(super) fn dependants(host: &Host) -> String {
    if host.role() == "database" { "web/".to_owned() } else { scope_of(host) }
}

/// Runs a command that takes the dependants of a machine down.
fn interrupt(site: &Site, role: &str, rng: &mut Rng, command: &str) {
    let (host, _claim) = site.claim_host(role, rng);
    let outage = site.clients.disturb(&dependants(&host), Cause::Down);
    site.log(&format!("{}# {command}", host.name));
    host.until(command);
    site.clients.recover(outage);
}

fn deploy(site: &Site, role: &str, rng: &mut Rng) {
    match role {
        "web" => interrupt(site, role, rng, "systemctl restart web@8001"),
        "shop" => interrupt(site, role, rng, &format!("{COMPOSE} up -d --force-recreate web")),
        _ => drop(site.claim_host(role, rng).0.ok("systemctl reload nginx")),
    }
}

/// Starts a second replica on a machine, or stops it.
fn scale(site: &Site, role: &str, rng: &mut Rng) {
    let (host, _claim) = site.claim_host(role, rng);
    let replica = format!("{}8002/", scope_of(&host));
    if site.clients.replicas(&replica).is_empty() {
        host.ok(
            "systemctl add-wants multi-user.target web@8002; systemctl start --no-block web@8002",
        );
        guides::poll_web(site, &host, 8002);
    } else {
        site.clients.forget(&replica);
        host.ok("systemctl disable --now web@8002");
    }
}

/// As gunicorn's `--max-requests` does. A new worker reads whatever the files have at that moment (G38).
fn recycle_workers(site: &Site, role: &str, rng: &mut Rng) {
    let main = "$(systemctl show --value -p MainPID web@8001 | grep -vx 0)";
    interrupt(site, role, rng, &format!("main={main} && kill $(pgrep -P $main)"));
}

fn rotate_logs(site: &Site, role: &str, rng: &mut Rng) {
    let (host, _claim) = site.claim_host(role, rng);
    host.ok("logrotate --force /etc/logrotate.d/nginx");
}

fn crash(site: &Site, role: &str, rng: &mut Rng) {
    site.expect_failure(role);
    let pid = match role {
        "web" => "systemctl show --value -p MainPID web@8001",
        "proxy" => "systemctl show --value -p MainPID nginx",
        _ => "docker inspect -f '{{.State.Pid}}' shop-web-1",
    };
    interrupt(site, role, rng, &format!("kill -KILL $({pid} | grep -vx 0)"));
}

fn restart_database(site: &Site, role: &str, rng: &mut Rng) {
    site.expect_failure(role);
    let command =
        if role == "shop" { "docker restart shop-db-1" } else { "systemctl restart postgresql" };
    interrupt(site, role, rng, command);
}

fn restart_docker(site: &Site, role: &str, rng: &mut Rng) {
    interrupt(site, role, rng, "systemctl restart docker");
}

fn reboot(site: &Site, role: &str, rng: &mut Rng) {
    power_cycle(site, role, rng, Host::shut_down);
}

fn cut_power(site: &Site, role: &str, rng: &mut Rng) {
    power_cycle(site, role, rng, |host| host.cut_power(&site.laptop));
}

fn power_cycle(site: &Site, role: &str, rng: &mut Rng, switch_off: impl FnOnce(&Host)) {
    let (host, _claim) = site.claim_host(role, rng);
    if role == "database" {
        site.expect_failure(role);
    }
    let outage = site.clients.disturb(&dependants(&host), Cause::Down);
    site.log(&format!("{} goes down", host.name));
    switch_off(&host);
    sleep(Duration::from_secs(rng.below(20) as u64));
    site.log(&format!("{} boots", host.name));
    host.power_on(Some(&site.laptop));
    wait_until_connected(site, &host);
    site.clients.recover(outage);
}

/// Also returns if the machine has left for good meanwhile.
fn wait_until_connected(site: &Site, host: &Host) {
    let list = if host.role() == "manager" { "manager" } else { "node" };
    let command = format!(
        "keyhole {list} ls --format '{{{{.Hostname}}}} {{{{.Status}}}}' | \
         grep -xE '{} (Ready|Leader|Reachable)'",
        host.name
    );
    wait::until_within(RECOVERY_TIMEOUT, &format!("{} to reconnect", host.name), || {
        let output = site.laptop.run(&command);
        if output.code == 0 || !site.is_in_service(host) { Ok(()) } else { Err(output.stdout) }
    });
}

fn arrive(site: &Site, _: &str, _: &mut Rng) {
    let _claim = site.claim("tokens");
    guides::add_group_machine(site);
}

fn depart(site: &Site, how: &str, rng: &mut Rng) {
    let _group = site.claim("size of the group");
    if site.hosts("web").len() < 3 {
        arrive(site, "web", rng);
    }
    let (host, _claim) = site.claim_host("web", rng);
    site.log(&format!("{} leaves", host.name));
    site.clients.forget(&scope_of(&host));
    site.retire(&host);
    if how == "shutdown" { host.shut_down() } else { host.cut_power(&site.laptop) }
}

/// Drops all of a machine's traffic with managers, at times for so long that its node expires.
fn partition(site: &Site, role: &str, rng: &mut Rng) {
    let _claim = site.claim(&format!("network of {role}"));
    let mut hosts = site.hosts(role);
    let host = hosts.swap_remove(rng.below(hosts.len()));
    let line = host.line();
    let offline = site.clients.disturb(&scope_of(&host), Cause::Offline);
    site.log(&format!("{} is cut off", host.name));
    site.laptop.ok_with(
        "nft -f -",
        &format!(
            "table bridge {line} {{ chain cut {{
                type filter hook forward priority 0
                iifname {line} tcp dport 7070 drop; iifname {line} tcp sport 7070 drop
                oifname {line} tcp dport 7070 drop; oifname {line} tcp sport 7070 drop
            }}; }}\n"
        ),
    );
    sleep(Duration::from_secs(5 + rng.below(45) as u64));
    site.laptop.ok(&format!("nft delete table bridge {line}"));
    site.log(&format!("{} is reachable", host.name));
    wait_until_connected(site, &host);
    site.clients.recover(offline);
}

const CA_NUMBER: &str = "keyhole cluster status -f '{{.CANumber}}' | grep -x '[0-9][0-9]*'";

fn replace_manager(site: &Site, role: &str, rng: &mut Rng) {
    let _tokens = site.claim("tokens");
    let _network = site.claim("network of manager");
    let _managers = site.claim_hosts(role);
    let ca_number = site.laptop.until(CA_NUMBER);
    let lost = site.hosts(role).swap_remove(rng.below(3));
    site.log(&format!("{} is lost", lost.name));
    site.retire(&lost);
    lost.cut_power(&site.laptop);
    let host = guides::create_manager(site, Release::Current);
    site.laptop.until(&format!("keyhole manager rm {}", lost.name));
    site.laptop.until(&format!("{CA_NUMBER} | grep -vx {ca_number}"));
    guides::join_manager(site, &host);
    site.laptop.until("keyhole cluster unlock-key");
    guides::follow_new_ca(site);
}

/// Somebody removes a secret by mistake, and notices it up to half a minute later.
fn remove_and_restore(site: &Site, variant: &str, rng: &mut Rng) {
    let name = format!("spare-{}", rng.below(1_000_000));
    let value = new_pw(site, "spare");
    // An answer may be lost although the cluster has made the change.
    let ensure = |command: &str, name: &str, filter: &str| {
        let is_done =
            format!("keyhole secret ls -q -f names={name} -f removed={filter} | grep -q .");
        site.laptop.until(&format!("{is_done} || keyhole secret {command} && {is_done}"));
    };
    store(site, &name, &format!("keyhole secret apply {name} -"), &value);
    ensure(&format!("rm {name}"), &name, "true");
    sleep(Duration::from_secs(rng.below(30) as u64));

    let mut restored = name.clone();
    if variant == "reused-name" {
        ensure(&format!("create --generate {name}"), &name, "false");
        restored += ".old";
    }
    ensure(&format!("restore --name {restored} {name}"), &restored, "false");
    let (version, output) =
        store(site, &restored, &format!("keyhole secret apply {restored} -"), &value);
    if version != 1 {
        site.fault(format!("{restored} has returned with another value: {}", output.stdout));
    }
    // The restore at the end of the year finds removed secrets in its backup.
    for name in [&name, &restored] {
        ensure(&format!("rm {name}"), name, "true");
    }
}

fn replace_ca(site: &Site, _: &str, _: &mut Rng) {
    let _claim = site.claim("tokens");
    site.laptop.until("keyhole cluster ca --rotate");
    guides::follow_new_ca(site);
}
