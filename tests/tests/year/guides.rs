//! The jobs that the manual describes. Units, scripts and the Compose file come from its pages.

use std::path::Path;
use std::sync::Arc;
use std::{fs, thread};

use keyhole_tests::transcript::blocks;
use keyhole_tests::wait;

use super::clients::Cause;
use super::host::Host;
use super::site::{Release, Site};
use super::{RECOVERY_TIMEOUT, advice, events, judge};

const GROUP_TOKEN: &str = "keyhole cluster join-token -q node --label role=web --remove-after 30s";
const HAS_DB: &str = "keyhole secret ls --format '{{.Name}}' | grep -x db";
pub(super) const PSQL: &str = "su -l postgres -c 'psql -q -v ON_ERROR_STOP=1'";
pub(super) const COMPOSE: &str = "cd /srv/shop && keyhole docker compose";

/// The block of a page that is saved under this name.
fn file_from(page: &str, name: &str) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let mut blocks = blocks(&fs::read_to_string(page).unwrap()).into_iter();
    blocks.find(|block| block.language.ends_with(&format!(" {name}"))).unwrap().text
}

fn copy_from(page: &str, name: &str, host: &Host) {
    host.write(name, &file_from(page, name));
}

/// Builds the site with the previous release.
pub(super) fn set_up(site: &Site) {
    let laptop = &site.laptop;
    site.install(laptop, Release::Previous);
    laptop.share("poller.py", include_bytes!("../../fixtures/year/poller.py"));
    laptop.ok("start_server tangd.socket && age-keygen -o backup.key");

    let first = create_manager(site, Release::Previous);
    let address = &first.address;
    first.ok(&format!("keyhole cluster init --advertise {address}:7070 --unlock-with tang"));
    first.ok("systemctl disable --now keyhole-node.timer keyhole-node keyhole-credentials.socket");
    first.ok("keyhole node rm --force $(hostname) && keyhole cluster update --unconstrained deny");
    site.adopt(&first);
    create_context(site, laptop, "prod", "ann --role admin");
    for _ in 0..2 {
        join_manager(site, &create_manager(site, Release::Previous));
    }

    let recipient = laptop.ok("age-keygen -y backup.key | tee /etc/keyhole-backup.pub");
    create_context(site, laptop, "backup", &format!("cron --role backup --recipient {recipient}"));
    copy_from("docs/operate/backups.md", "/etc/cron.daily/keyhole-backup", laptop);
    laptop.ok("chmod +x /etc/cron.daily/keyhole-backup && keyhole context use prod");

    thread::scope(|scope| {
        scope.spawn(|| set_up_web(site));
        scope.spawn(|| set_up_proxy(site));
        scope.spawn(|| set_up_shop(site));
        scope.spawn(|| set_up_single_server(site));
    });
    site.log("the site runs the previous release");
}

fn create_context(site: &Site, host: &Host, name: &str, operator: &str) {
    let create = format!("keyhole operator create {operator} --out - 2>/dev/null");
    let file = site.host("manager").ok(&create);
    host.ok_with(&format!("keyhole context create {name} --from -"), &file);
}

fn add_firewall(host: &Host) {
    let load = "tee -a /etc/nftables.conf | nft -f - && systemctl enable -q nftables";
    host.ok_with(load, &file_from("docs/operate/production.md", "keyhole.nft"));
}

pub(super) fn create_manager(site: &Site, release: Release) -> Arc<Host> {
    let host = site.create_host("manager", release);
    prepare_manager(site, &host);
    host
}

fn prepare_manager(site: &Site, host: &Host) {
    add_firewall(host);
    let thumbprint = site.laptop.ok("tang-show-keys");
    let tang = format!(r#"{{"url": "http://{}", "thp": "{thumbprint}"}}"#, site.laptop.address);
    host.write("/etc/keyhole/tang.json", &tang);
}

pub(super) fn join_manager(site: &Site, host: &Arc<Host>) {
    let token = site.laptop.until("keyhole cluster join-token -q --expiry 1h manager");
    let address = &site.host("manager").address;
    let join = format!("keyhole cluster join --manager --unlock-with tang {address}:7070");
    host.ok_with(&join, &token);
    site.adopt(host);
    site.laptop.until(&format!("keyhole manager ls --wait {}", site.hosts("manager").len()));
}

/// The previous release has no labelled tokens.
fn join_node(site: &Site, role: &str) -> Arc<Host> {
    let host = site.create_host(role, Release::Previous);
    add_firewall(&host);
    let token = site.laptop.ok("keyhole cluster join-token -q --expiry 1h node");
    host.ok_with(&format!("keyhole cluster join {}:7070", site.host("manager").address), &token);
    site.laptop.ok(&format!("keyhole node update --label-add role={role} {}", host.name));
    site.adopt(&host);
    host
}

/// gunicorn gets a key, and a database URL that a template renders from a rotating password.
fn set_up_web(site: &Site) {
    let database = join_node(site, "database");
    create_context(site, &database, "prod", "setup --role admin");
    database.ok(&format!(
        "set -e; pg_conftool set listen_addresses '*'
        echo 'host all all 10.0.0.0/24 scram-sha-256' | tee -a /etc/postgresql/*/main/pg_hba.conf
        start_server postgresql; eventually pg_isready
        su -l postgres -c 'createuser shop && createdb -O shop shop'
        keyhole rotator add db --source postgres --host {} --like shop --json --every 2m |
            su -l postgres -c 'psql -q -v ON_ERROR_STOP=1'
        keyhole rotator check; start_server keyhole-rotator",
        database.address
    ));
    site.laptop.until(HAS_DB);
    let password = events::new_pw(site, "good");
    site.laptop.ok_with("keyhole secret create reports_pw -", &password);
    database.ok_with(PSQL, &format!("create role reports login password '{password}'"));
    set_up_cache(site, &database);

    let pw = events::new_pw(site, "good");
    site.laptop.ok_with("keyhole secret create pw -", &pw);
    site.values.lock().unwrap().pw_versions.insert(1, pw);
    advice::look_up_pw(site);
    site.laptop.ok_with(events::APPLY_TEMPLATE, &events::url_template("first"));
    site.laptop.ok("keyhole service create web --secret pw --secret db_url --on-rotate restart \
        --secret reports_pw --secret cache_pw --constraint node.labels.role==web");
    for _ in 0..2 {
        let host = join_node(site, "web");
        install_web(&host);
        host.until("systemctl start web@8001");
        poll_web(site, &host, 8001);
    }
}

/// Debian's Redis has the same password as its clients. It serves on for a while when it is stopped.
fn set_up_cache(site: &Site, host: &Host) {
    site.laptop.ok_with("keyhole secret create cache_pw -", &events::new_pw(site, "good"));
    let template = "requirepass {{ secret \"cache_pw\" }}\n";
    site.laptop.ok_with("keyhole secret apply --template redis.conf -", template);
    site.laptop.ok("keyhole service create cache --secret redis.conf --on-rotate restart \
        --constraint node.labels.role==database");
    host.write(
        "/etc/systemd/system/redis-server.service.d/keyhole.conf",
        "[Service]\nLoadCredential=cache:/run/keyhole/credentials.sock\nExecStop=+sleep 15\n",
    );
    host.ok("printf 'bind *\\ninclude /run/secrets/redis.conf\\n' >>/etc/redis/redis.conf");
    host.ok("systemctl daemon-reload && start_server redis-server");
}

fn install_web(host: &Host) {
    host.write("/srv/web/app.py", include_str!("../../fixtures/year/app.py"));
    host.write("/srv/web/wsgi.py", include_str!("../../fixtures/rollout/wsgi.py"));
    copy_from("docs/rotate/rollouts.md", "/etc/systemd/system/web@.service", host);
    host.ok("systemctl add-wants multi-user.target web@8001");
}

pub(super) fn poll_web(site: &Site, host: &Host, port: u16) {
    let url = format!("http://{}:{port}/", host.address);
    site.clients.poll(&site.laptop, &format!("{}{port}/", scope_of(host)), &url);
}

/// The replicas on a machine.
pub(super) fn scope_of(host: &Host) -> String {
    format!("{}/{}/", host.role(), host.name)
}

fn set_up_proxy(site: &Site) {
    let host = join_node(site, "proxy");
    events::new_certificate(site);
    site.laptop
        .ok("keyhole secret create site.crt new.crt && keyhole secret create site.key new.key");
    site.laptop.ok("keyhole service create nginx --on-rotate reload --secret site.crt \
        --secret source=site.key,mode=0400,window=15s --constraint node.labels.role==proxy");
    let drop_in = "/etc/systemd/system/nginx.service.d/keyhole.conf";
    copy_from("docs/rotate/certificates.md", drop_in, &host);
    host.write(
        "/etc/nginx/sites-enabled/site",
        "server { listen 443 ssl; return 200; \
         ssl_certificate /run/secrets/site.crt; ssl_certificate_key /run/secrets/site.key; }",
    );
    host.ok("systemctl daemon-reload && start_server nginx");
    site.clients.poll(&site.laptop, &scope_of(&host), &format!("https://{}/", host.address));
}

/// The Compose guide's project, with Miniflux as its image `shop`.
fn install_shop(host: &Host) {
    host.share("databases", include_bytes!("../../images/databases"));
    host.share("applications", include_bytes!("../../images/applications"));
    host.ok("engine && bash /tmp/test/databases import && bash /tmp/test/applications");
    host.ok("docker tag miniflux shop");
    host.write(
        "/srv/shop/compose.yaml",
        &file_from("docs/rotate/compose-database.md", "compose.yaml"),
    );
    host.write(
        "/srv/shop/compose.override.yaml",
        include_str!("../../fixtures/year/compose.override.yaml"),
    );
}

fn set_up_shop(site: &Site) {
    let host = join_node(site, "shop");
    create_context(site, &host, "prod", "deploy --role admin");
    install_shop(&host);
    // The database's machine has the first rotator, so `up` says how to allow a second one.
    site.laptop.until(HAS_DB);
    let refusal = host.run(&format!("{COMPOSE} up -d")).stdout;
    host.ok(refusal.rsplit_once("run: ").expect(&refusal).1);
    start_shop(site, &host);
}

/// A second shop, on a machine that is a cluster of its own.
fn set_up_single_server(site: &Site) {
    let host = site.create_host("single", Release::Previous);
    host.ok(&format!("keyhole cluster init --advertise {}:7070", host.address));
    install_shop(&host);
    start_shop(site, &host);
    site.adopt(&host);
}

fn start_shop(site: &Site, host: &Host) {
    host.ok(&format!("{COMPOSE} up -d"));
    // This page queries the database.
    let url = format!("http://{}:8080/healthcheck", host.address);
    site.clients.poll(&site.laptop, &scope_of(host), &url);
}

/// Follows `operate/upgrade.md`, and then takes up the features of the new release.
pub(super) fn upgrade(site: &Site) {
    let laptop = &site.laptop;
    back_up(site);
    let leader =
        laptop.ok("keyhole manager ls --format '{{.Status}} {{.Hostname}}' | grep '^Leader'");
    let mut managers = site.hosts("manager");
    managers.sort_by_key(|host| leader.ends_with(&host.name));
    for host in managers {
        site.install(&host, Release::Current);
        host.ok("keyhole manager ls --wait 3");
    }
    for host in site.all_hosts().iter().filter(|host| host.role() != "manager") {
        site.install(host, Release::Current);
    }
    site.install(laptop, Release::Current);
    laptop.ok("keyhole cluster update --level 7");
    site.log("the site runs the current release");

    laptop.ok("keyhole service update --update-failure-action rollback web");
    laptop.ok("keyhole service update --update-failure-action rollback nginx");
    let deploy = site.clients.disturb("shop/", Cause::Down);
    site.host("shop").ok(&format!("{COMPOSE} up -d"));
    site.clients.recover(deploy);

    *site.group_token.lock().unwrap() = laptop.ok(GROUP_TOKEN);
    let fixed_machines = site.hosts("web");
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| add_group_machine(site));
        }
    });
    for host in fixed_machines {
        site.clients.forget(&scope_of(&host));
        site.retire(&host);
        host.shut_down();
        laptop.until(&format!("keyhole node rm {}", host.name));
    }
}

/// Builds an image as in `operate/machines.md`, and boots it with the group's user data.
pub(super) fn add_group_machine(site: &Site) {
    let host = site.create_host("web", Release::Current);
    install_web(&host);
    for manager in site.hosts("manager") {
        host.ok(&format!("echo {} keyhole.internal >>/etc/hosts", manager.address));
    }
    let token = site.group_token.lock().unwrap().clone();
    let user_data = file_from("docs/operate/machines.md", "user-data");
    host.write("/var/lib/cloud/seed/nocloud/user-data", &user_data.replace("TOKEN", &token));
    let meta_data = format!("instance-id: {0}\nlocal-hostname: {0}\n", host.name);
    host.write("/var/lib/cloud/seed/nocloud/meta-data", &meta_data);
    host.write("/etc/cloud/cloud.cfg.d/99-test.cfg", "network: {config: disabled}\n");
    host.ok("echo multi on >/etc/host.conf && rm /etc/cloud/cloud-init.disabled");
    host.shut_down();
    host.power_on(Some(&site.laptop));
    poll_web(site, &host, 8001);
    site.adopt(&host);
}

pub(super) fn back_up(site: &Site) {
    site.laptop.until("/etc/cron.daily/keyhole-backup");
}

/// The steps of `operate/keys.md` and `operate/machines.md` after a new root CA.
pub(super) fn follow_new_ca(site: &Site) {
    *site.group_token.lock().unwrap() = advice::follow(site, "stale_token");
    back_up(site);
    for host in [Arc::clone(&site.laptop), site.host("database"), site.host("shop")] {
        host.until("keyhole operator renew");
    }
}

/// Loses all managers just after a backup, and follows `operate/backups.md`.
pub(super) fn restore(site: &Site) {
    let laptop = &site.laptop;
    let lost = site.hosts("manager");
    back_up(site);
    for host in &lost {
        site.retire(host);
        host.cut_power(laptop);
    }
    site.log("all managers are lost");
    // The rotators replace their passwords after a restore (G22), and the shop has a single replica.
    let restarts = site.clients.disturb("shop/", Cause::Down);

    let host = site.create_host_at("manager-restored", lost[0].number, Release::Current);
    prepare_manager(site, &host);
    let backup = laptop.ok("base64 $(ls /var/backups/keyhole/*.age | tail -1)");
    host.ok_with("base64 -d >keyhole.age", &backup);
    host.write("backup.key", &laptop.ok("cat backup.key"));
    host.ok(&format!(
        "set -e; keyhole cluster restore --from keyhole.age --identity-file backup.key \
            --data-dir /var/lib/keyhole/manager --unlock-with tang
        echo KEYHOLE_MANAGER_RUN_ADVERTISE={}:7070 >>/etc/default/keyhole
        systemctl enable --now -q keyhole-manager; keyhole cluster status --wait --check; rm backup.key",
        host.address
    ));
    site.adopt(&host);
    for _ in 0..2 {
        join_manager(site, &create_manager(site, Release::Current));
    }
    follow_new_ca(site);
    judge::check_success(site, "pw", "the backup has the current value");
    restart_unknown_tasks(site);
    judge::settle(site);
    site.clients.recover(restarts);
    site.log("the cluster is restored");
}

/// Restarts the tasks that have read before a restore, one at a time.
fn restart_unknown_tasks(site: &Site) {
    const LIST: &str = "set -e; for secret in $(keyhole secret ls -q); do
        keyhole secret status $secret --format '{{.State}} {{.Node}} {{.Service}} {{.Workload}}'
    done";
    site.laptop.until("down=$(keyhole node ls -q -f status=down) && [ -z \"$down\" ]");
    wait::until_within(RECOVERY_TIMEOUT, "known reads", || {
        let tasks = site.laptop.until(LIST);
        let Some(task) = tasks.lines().find(|task| task.starts_with("unknown ")) else {
            return Ok(());
        };
        let (node, command) = match task.split_whitespace().collect::<Vec<_>>()[1..] {
            [node, _, unit] if unit.ends_with(".service") => {
                (node, format!("systemctl restart {unit}"))
            }
            [node, "shop_db", ..] => (node, "docker restart shop-db-1".to_owned()),
            [node, _, container] => (node, format!("docker restart {container}")),
            _ => return Err(task.to_owned()),
        };
        let host = site.all_hosts().into_iter().find(|host| host.name == node).unwrap();
        let restart = site.clients.disturb(&events::dependants(&host), Cause::Down);
        site.log(&format!("{node}# {command}"));
        host.until(&command);
        site.clients.recover(restart);
        Err(task.to_owned())
    });
}
