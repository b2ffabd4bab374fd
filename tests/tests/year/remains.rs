//! What a year must not leave behind: values on a disk, and growth.

use std::collections::BTreeMap;
use std::process::Command;

use keyhole_tests::run;
use regex::Regex;

use super::guides;
use super::site::Site;

/// Prints the sizes on one machine, each as a name and a number.
const MEASURE: &str = r#"
for unit in manager node rotator; do
    pids=$(systemctl show --value -p MainPID keyhole-$unit | grep -vx 0) || continue
    # A node's child is its worker, but a rotator's children come and go.
    [ $unit != node ] || pids="$pids $(pgrep -P $pids)"
    echo "$unit-memory-kib $(for pid in $pids; do grep RssAnon /proc/$pid/status; done | awk '{ sum += $2 } END { print sum }')"
    all=$(for pid in $pids; do ls /proc/$pid/fd; done | wc -l)
    exited=$(for pid in $pids; do grep -hxP 'Pid:\t-1' /proc/$pid/fdinfo/*; done | wc -l)
    echo "$unit-descriptors $((all - exited))"
    echo "$unit-exited-callers $exited"
done 2>/dev/null
echo "mounts $(grep -c keyhole /proc/1/mounts)"
echo "node-files $(find /var/lib/keyhole/node /run/keyhole -xdev 2>/dev/null | wc -l)"
"#;

/// The largest of each size on any machine, because machines come and go.
#[derive(Debug)]
pub(super) struct Sizes(BTreeMap<String, u64>);

impl Sizes {
    pub(super) fn measure(site: &Site) -> Self {
        let mut sizes = BTreeMap::new();
        for host in site.all_hosts() {
            for line in host.run(MEASURE).stdout.lines() {
                let (name, size) = line.split_once(' ').unwrap();
                let largest: &mut u64 = sizes.entry(name.to_owned()).or_default();
                *largest = size.parse::<u64>().unwrap().max(*largest);
            }
        }
        guides::back_up(site);
        let backup = site.laptop.ok("stat -c %s $(ls /var/backups/keyhole/*.age | tail -1)");
        sizes.insert("state-bytes".to_owned(), backup.parse().unwrap());
        site.log(&format!("{sizes:?}"));
        Self(sizes)
    }

    /// The allowance is for what fills up to a limit, such as the history of versions and tasks.
    pub(super) fn compare(&self, site: &Site) {
        for (name, size) in Self::measure(site).0 {
            let before = self.0[&name];
            let allowance = match name.rsplit('-').next() {
                Some("kib") => 16 << 10,
                Some("bytes") => 64 << 10,
                // A node's cache keeps this many pidfds, also of threads that have exited.
                Some("callers") => 512,
                _ => 20,
            };
            if size > before + allowance {
                site.fault(format!("{name} has grown from {before} to {size}"));
            }
        }
    }
}

/// Searches the disk of each machine that the site has ever had, with its journal and its containers.
pub(super) fn search_for_values(site: &Site) {
    let mut values = site.values.lock().unwrap().confidential.clone();
    let password = Regex::new("://[^:]+:([^@]+)@").unwrap();
    let urls = [site.clients.texts("web/"), Vec::from_iter(values.clone())].concat();
    values.extend(urls.iter().filter_map(|url| Some(password.captures(url)?[1].to_owned())));
    let values = Vec::from_iter(values);
    site.log(&format!("searching for {} values", values.len()));
    for host in site.hosts_of_all_times() {
        let mut grep = Command::new("grep");
        grep.args(["-rlF", "--devices=skip", "-f", "-"]).arg(host.disk());
        let found = run(grep, values.join("\n").as_bytes());
        if !found.stdout.is_empty() {
            site.fault(format!("{} has values in {}", host.name, found.stdout));
        }
    }
}
