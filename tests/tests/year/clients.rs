//! The clients, which poll each replica, and the rules for its failed requests.
//!
//! A replica is named `web/web-7/8001/`, `proxy/proxy-5/` or `shop/shop-6/`, and a *scope* is the
//! beginning of such names.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_tests::wait;

use super::RECOVERY_TIMEOUT;
use super::host::Host;

/// `status` may miss a replica that has failed only this long before.
const DETECTION_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Clients(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    replicas: BTreeMap<String, Replica>,
    excuses: Vec<Excuse>,
    /// When `status --check` ran and found nothing.
    all_clears: Vec<Span>,
}

#[derive(Default)]
struct Replica {
    requests: Vec<Request>,
    has_left: bool,
}

#[derive(Clone)]
pub(super) struct Request {
    span: Span,
    /// 0 without an answer.
    status: u16,
    pub(super) text: String,
}

#[derive(Clone, Copy)]
struct Span {
    start: SystemTime,
    /// `None` while it lasts.
    end: Option<SystemTime>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// An event itself has taken the replicas down.
    Down,
    /// Their node reaches no manager, so they may have old values.
    Offline,
}

struct Excuse {
    scope: String,
    cause: Cause,
    span: Span,
}

/// Ends an excuse.
#[must_use]
pub(super) struct Disturbance(usize);

impl Clients {
    /// Starts a client on the laptop, and waits for the replica's first success.
    pub(super) fn poll(&self, laptop: &Host, replica: &str, url: &str) {
        let start = self.disturb(replica, Cause::Down);
        let mut command = laptop.command(&format!("exec python3 /tmp/test/poller.py {url}"));
        let record = Arc::clone(&self.0);
        let name = replica.to_owned();
        record.lock().unwrap().replicas.entry(name.clone()).or_default().has_left = false;
        thread::spawn(move || {
            let mut client = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            for line in BufReader::new(client.stdout.take().unwrap()).lines() {
                let request = Request::parse(&line.unwrap());
                let mut record = record.lock().unwrap();
                let replica = record.replicas.get_mut(&name).unwrap();
                if replica.has_left {
                    break;
                }
                replica.requests.push(request);
            }
            // The closed pipe ends it.
            client.wait().unwrap();
        });
        self.recover(start);
    }

    /// Stops polling, as a load balancer does before a replica is removed.
    pub(super) fn forget(&self, scope: &str) {
        let removal = self.disturb(scope, Cause::Down);
        for (name, replica) in &mut self.0.lock().unwrap().replicas {
            replica.has_left |= name.starts_with(scope);
        }
        self.recover(removal);
    }

    /// Whether an event has stopped a replica on this machine since `start`, or has cut it off.
    pub(super) fn was_disturbed(&self, machine: &str, start: SystemTime) -> bool {
        let excuses = &self.0.lock().unwrap().excuses;
        let mut nearby = excuses.iter().filter(|excuse| excuse.scope.contains(machine));
        nearby.any(|excuse| excuse.span.overlaps(Span { start, end: None }))
    }

    pub(super) fn replicas(&self, scope: &str) -> Vec<String> {
        let record = self.0.lock().unwrap();
        let present = record.replicas.iter().filter(|(_, replica)| !replica.has_left);
        present.map(|(name, _)| name.clone()).filter(|name| name.starts_with(scope)).collect()
    }

    pub(super) fn disturb(&self, scope: &str, cause: Cause) -> Disturbance {
        let excuses = &mut self.0.lock().unwrap().excuses;
        let span = Span { start: SystemTime::now(), end: None };
        excuses.push(Excuse { scope: scope.to_owned(), cause, span });
        Disturbance(excuses.len() - 1)
    }

    /// Waits until the disturbed replicas have come back by themselves.
    pub(super) fn recover(&self, Disturbance(index): Disturbance) {
        let scope = self.0.lock().unwrap().excuses[index].scope.clone();
        self.wait_until_serving(&scope);
        self.0.lock().unwrap().excuses[index].span.end = Some(SystemTime::now());
    }

    pub(super) fn wait_until_serving(&self, scope: &str) {
        let now = SystemTime::now();
        for name in self.replicas(scope) {
            self.wait_for(&name, now, Request::is_served);
        }
    }

    /// The next success of a replica that has not left.
    pub(super) fn next_success(&self, replica: &str) -> String {
        self.wait_for(replica, SystemTime::now(), Request::is_served).unwrap().text
    }

    /// The first answer after `time`, of each replica that was serving and connected then.
    pub(super) fn answers_after(&self, scope: &str, time: SystemTime) -> Vec<(String, String)> {
        let mut answers = Vec::new();
        for name in self.replicas(scope) {
            let Some(request) = self.wait_for(&name, time, |_| true) else { continue };
            let span = Span { start: time - DETECTION_TIME, ..request.span };
            let is_offline = self.0.lock().unwrap().is_excused(&name, span, Cause::Offline);
            if request.is_served() && !is_offline {
                answers.push((name, request.text));
            }
        }
        answers
    }

    /// `None` if the replica leaves first.
    fn wait_for(
        &self,
        name: &str,
        after: SystemTime,
        is_wanted: impl Fn(&Request) -> bool,
    ) -> Option<Request> {
        wait::until_within(RECOVERY_TIMEOUT, &format!("{name} to come back"), || {
            let record = self.0.lock().unwrap();
            let Replica { requests, has_left } = &record.replicas[name];
            let first = requests.partition_point(|request| request.span.start < after);
            match requests[first..].iter().find(|request| is_wanted(request)) {
                None if !has_left => Err(requests.last().map_or("no answer".into(), Request::show)),
                found => Ok(found.cloned()),
            }
        })
    }

    pub(super) fn record_all_clear(&self, start: SystemTime) {
        self.0.lock().unwrap().all_clears.push(Span { start, end: Some(SystemTime::now()) });
    }

    pub(super) fn request_count(&self) -> usize {
        self.0.lock().unwrap().replicas.values().map(|replica| replica.requests.len()).sum()
    }

    /// Each answer that differs from the one before it.
    pub(super) fn history(&self) -> String {
        let mut text = String::new();
        for (name, replica) in &self.0.lock().unwrap().replicas {
            for alike in replica.requests.chunk_by(|one, next| one.text == next.text) {
                writeln!(text, "{} {name} {}x", alike[0].show(), alike.len()).unwrap();
            }
        }
        text
    }

    pub(super) fn texts(&self, scope: &str) -> Vec<String> {
        let record = self.0.lock().unwrap();
        let replicas = record.replicas.iter().filter(|(name, _)| name.starts_with(scope));
        let requests = replicas.flat_map(|(_, replica)| &replica.requests);
        requests.filter(|request| request.is_served()).map(|request| request.text.clone()).collect()
    }

    /// Failures that no event has caused. Only `web` may have them: in a rollout, one replica at a time.
    pub(super) fn faults(&self) -> Vec<String> {
        let record = self.0.lock().unwrap();
        let mut faults = Vec::new();
        let mut steps: Vec<(&str, Span)> = Vec::new();
        for (name, Replica { requests, .. }) in &record.replicas {
            let refusal = requests.iter().find(|request| {
                request.text == "login refused"
                    && !record.is_excused(name, request.span, Cause::Offline)
            });
            if let Some(request) = refusal {
                faults.push(format!("{name} has lost its password: {}", request.show()));
            }
            for (first, outage) in record.outages(name) {
                let mut fail = |rule: &str| faults.push(format!("{name} {rule}: {}", first.show()));
                if !name.starts_with("web/") {
                    fail("was down");
                    continue;
                }
                let other = steps.iter().find(|(_, step)| step.overlaps(outage));
                if outage.duration() > RECOVERY_TIMEOUT {
                    fail(&format!("was down for {:.0?}", outage.duration()));
                } else if let Some((other, _)) = other {
                    fail(&format!("was down together with {other}"));
                } else if record.all_clears.iter().any(|check| outage.surrounds(*check)) {
                    fail("was down while nothing needed attention");
                }
                steps.push((name, outage));
            }
        }
        faults
    }
}

impl Record {
    fn is_excused(&self, replica: &str, span: Span, cause: Cause) -> bool {
        self.excuses.iter().any(|excuse| {
            excuse.cause == cause
                && replica.starts_with(&excuse.scope)
                && excuse.span.overlaps(span)
        })
    }

    /// Each row of failed requests without an excuse, with its first request.
    fn outages(&self, replica: &str) -> Vec<(&Request, Span)> {
        let is_unexplained = |request: &Request| {
            !request.is_served() && !self.is_excused(replica, request.span, Cause::Down)
        };
        let rows = self.replicas[replica].requests.split(|request| !is_unexplained(request));
        rows.filter_map(|row| {
            let (first, last) = row.first().zip(row.last())?;
            Some((first, Span { start: first.span.start, end: last.span.end }))
        })
        .collect()
    }
}

impl Request {
    fn parse(line: &str) -> Self {
        let [start, end, status, text] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            panic!("the client has printed {line:?}");
        };
        let time = |text: &str| UNIX_EPOCH + Duration::from_secs_f64(text.parse().unwrap());
        let span = Span { start: time(start), end: Some(time(end)) };
        Self { span, status: status.parse().unwrap(), text: text.to_owned() }
    }

    fn is_served(&self) -> bool {
        self.status == 200
    }

    fn show(&self) -> String {
        let time = humantime::format_rfc3339_millis(self.span.start).to_string();
        format!("{} {} {}", &time[11..21], self.status, self.text)
    }
}

impl Span {
    fn end(self) -> SystemTime {
        self.end.unwrap_or_else(SystemTime::now)
    }

    fn duration(self) -> Duration {
        self.end().duration_since(self.start).unwrap_or_default()
    }

    fn overlaps(self, other: Self) -> bool {
        self.start <= other.end() && other.start <= self.end()
    }

    fn surrounds(self, check: Self) -> bool {
        self.start + DETECTION_TIME < check.start && check.end() < self.end()
    }
}
