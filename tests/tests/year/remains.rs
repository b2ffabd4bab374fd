//! What a year must not leave behind: values on a disk, and growth.

use std::collections::BTreeMap;
use std::process::Command;

use keyhole_tests::{run, wait};
use regex::Regex;

use super::site::Site;
use super::{RECOVERY_TIMEOUT, guides};

/// Prints the sizes on one machine, each as a name and a number.
const MEASURE: &str = r#"
for unit in manager node rotator; do
    pids=$(systemctl show --value -p MainPID keyhole-$unit | grep -vx 0) || continue
    # A node's child is its worker, but a rotator's children come and go.
    [ $unit != node ] || pids="$pids $(pgrep -P $pids)"
    echo "$unit-memory-kib $(for pid in $pids; do grep RssAnon /proc/$pid/status; done | awk '{ sum += $2 } END { print sum }')"
    echo "$unit-descriptors $(for pid in $pids; do ls /proc/$pid/fd; done | wc -l)"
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

    /// Waits for the caches to expire.
    pub(super) fn wait_until_regained(&self, site: &Site) {
        wait::until_within(RECOVERY_TIMEOUT, "the earlier sizes", || {
            let Self(sizes) = Self::measure(site);
            match sizes.iter().find(|(name, size)| **size > self.0[*name] + allowance(name)) {
                Some((name, size)) => Err(format!("{name} was {}, and is {size}", self.0[name])),
                None => Ok(()),
            }
        });
    }
}

fn allowance(size_name: &str) -> u64 {
    match size_name.rsplit('-').next() {
        // The allocator keeps some of what was freed.
        Some("kib") => 6 << 10,
        // The state keeps some versions of each secret, and expired nodes for 30 days.
        Some("bytes") => 32 << 10,
        // A machine may have a second replica by now, and a manager may have all connections.
        _ => 12,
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
