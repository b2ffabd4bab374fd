//! Several clients use several managers at the same time, while the test disturbs the managers. It
//! kills, pauses, cuts off, slows down and restarts managers, and changes their clocks. The history
//! of each secret, and of its grant to a service, has to be linearizable (guarantee G17).
//!
//! `KEYHOLE_SEED` repeats the random choices of a run. `KEYHOLE_SOAK` makes a run ten minutes long.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_tests::linearizability::{Input, Operation, Output, check};
use keyhole_tests::network::Network;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Clock, Cluster, TestEnv, is_soak, wait};
use rustix::process::{Pid, Signal, kill_process};
use tonic::{Code, Status};

const CLIENTS: usize = 6;
/// The number of operations on one secret before the clients use the next secret. Short histories
/// are checked quickly.
const OPERATIONS_PER_SECRET: usize = 40;
/// A run with fewer operations than this shows little.
const MIN_OPERATIONS: usize = 300;
const READS: [Input; 2] = [Input::Read, Input::ReadGrant];

/// A seeded random number generator (splitmix64).
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }
}

/// What all clients share.
struct Shared {
    sockets: Vec<PathBuf>,
    started: Instant,
    asked: AtomicUsize,
    stop: AtomicBool,
}

impl Shared {
    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}

type History = Vec<(String, Operation)>;

/// Keeps an error only if it is a definite answer, such as "not found". After any other error,
/// nobody knows whether the change was made, and the result is `Err(None)`.
fn definite_result(answer: Result<Output, Status>) -> Result<Output, Option<Status>> {
    answer.map_err(|status| match status.code() {
        Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::Aborted => Some(status),
        _ => None,
    })
}

async fn execute(operator: &Operator, name: &str, input: Input) -> Result<Output, Status> {
    let object = || v1::ObjectRequest { object: name.to_owned() };
    Ok(match input {
        Input::Create => Output::Version(operator.create(name, b"value").await?.version),
        Input::Rotate => Output::Version(operator.rotate(name, b"value").await?.version),
        Input::Rollback => {
            let request = v1::RollbackSecretRequest {
                secret: name.to_owned(),
                to: 0,
                reason: String::new(),
                trial: 0,
                consent: None,
            };
            Output::Version(operator.api().rollback_secret(request).await?.into_inner().version)
        }
        Input::Read => {
            let info = operator.api().inspect_secret(object()).await?.into_inner();
            let highest = info.versions.iter().map(|kept| kept.version).max();
            Output::Seen(info.current, highest.unwrap_or(0))
        }
        Input::Grant => {
            // Create the service first, if it does not exist. In the history, a missing service
            // counts as a service without the grant.
            match operator.service(name, &[]).await {
                Err(status) if status.code() != Code::AlreadyExists => return Err(status),
                _ => {}
            }
            let grant = v1::GrantInput { source: name.to_owned(), ..Default::default() };
            update(operator, name, |request| request.secret_add.push(grant)).await?
        }
        Input::Revoke => {
            update(operator, name, |request| request.secret_rm.push(name.to_owned())).await?
        }
        Input::ReadGrant => match operator.api().inspect_service(object()).await {
            Ok(info) => {
                let grants = info.into_inner().spec.unwrap_or_default().grants;
                Output::Granted(grants.iter().any(|grant| grant.secret_name == name))
            }
            Err(status) if status.code() == Code::NotFound => Output::Granted(false),
            Err(status) => return Err(status),
        },
    })
}

/// Changes the service that has the same name as its secret.
async fn update(
    operator: &Operator,
    name: &str,
    change: impl FnOnce(&mut v1::UpdateServiceRequest),
) -> Result<Output, Status> {
    let mut request = v1::UpdateServiceRequest { service: name.to_owned(), ..Default::default() };
    change(&mut request);
    operator.api().update_service(request).await.map(|_| Output::Changed)
}

/// Translates a refusal into an answer of the model.
fn refusal_output(input: Input, status: &Status) -> Output {
    match (input, status.code()) {
        (_, Code::NotFound) => Output::Missing,
        (Input::Create, Code::AlreadyExists) => Output::Exists,
        // The service already has a grant with this target.
        (Input::Grant, Code::InvalidArgument) => Output::Exists,
        (Input::Rollback, Code::FailedPrecondition) => Output::NothingBefore,
        _ => panic!("{input:?} is not refused so: {status:?}"),
    }
}

/// Sends random requests to random managers until the test stops it.
async fn client(shared: Arc<Shared>, seed: u64) -> History {
    let mut rng = Rng(seed);
    let mut history = History::new();
    let mut operators: BTreeMap<usize, Operator> = BTreeMap::new();
    while !shared.stop.load(Ordering::Relaxed) {
        let manager = rng.below(shared.sockets.len());
        let known = operators.remove(&manager);
        let operator = match known {
            Some(operator) => operator,
            None => {
                let connect = Operator::connect(&shared.sockets[manager]);
                match tokio::time::timeout(Duration::from_millis(300), connect).await {
                    Ok(Ok(operator)) => operator,
                    // The manager is paused or not running.
                    _ => {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        continue;
                    }
                }
            }
        };
        let name =
            format!("s{}", shared.asked.fetch_add(1, Ordering::Relaxed) / OPERATIONS_PER_SECRET);
        let input = [
            Input::Create,
            Input::Rotate,
            Input::Rotate,
            Input::Rollback,
            Input::Read,
            Input::Read,
            Input::Grant,
            Input::Revoke,
            Input::ReadGrant,
            Input::ReadGrant,
        ][rng.below(10)];
        let called = shared.now();
        let asked = execute(&operator, &name, input);
        let answer = tokio::time::timeout(Duration::from_secs(2), asked).await;
        let answer = definite_result(answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(""))));
        let answered = match answer {
            // The manager was restarted and has a new key, so it cannot decrypt the value. Nothing
            // was done.
            Err(Some(status)) if status.message().contains("cannot decrypt the value sent") => {
                continue;
            }
            // The manager tried several times, but other clients changed the service each time.
            // Nothing was done.
            Err(Some(status)) if status.code() == Code::Aborted => continue,
            Ok(output) => Some((shared.now(), output)),
            Err(Some(status)) => Some((shared.now(), refusal_output(input, &status))),
            Err(None) => None,
        };
        if answered.is_some() {
            operators.insert(manager, operator);
        }
        // A read without an answer shows nothing, so it is left out.
        if answered.is_some() || !READS.contains(&input) {
            history.push((name, Operation { called, answered, input }));
        }
    }
    history
}

/// Causes faults, one at a time.
struct Faults<'a> {
    managers: &'a mut [Cluster],
    clocks: &'a [Clock],
    network: &'a Network,
    rng: Rng,
}

impl Faults<'_> {
    fn leader(&self) -> usize {
        for by in self.managers.iter() {
            let mut command = by.command(["manager", "ls", "-f", "status=leader"]);
            command.args(["--format", "{{.Address}}"]);
            let said = keyhole_tests::run(command, b"").stdout;
            let at = |m: &Cluster| m.address().to_string() == said.trim();
            if let Some(leader) = self.managers.iter().position(at) {
                return leader;
            }
        }
        0
    }

    fn signal(&mut self, at: usize, signal: Signal) {
        kill_process(Pid::from_raw(self.managers[at].manager().pid()).unwrap(), signal).unwrap();
    }

    /// Injects one fault, and heals it after a moment. Other managers still work, so that clients
    /// get answers.
    fn inject(&mut self) -> &'static str {
        let hosts = self.network.hosts();
        let leader = self.leader();
        let other = (leader + 1 + self.rng.below(hosts - 1)) % hosts;
        let moment = Duration::from_millis(300 + self.rng.next() % 1500);
        let kind = self.rng.below(10);
        match kind {
            0 | 1 => {
                let lost = if kind == 0 { leader } else { other };
                self.managers[lost].stop(Signal::KILL);
                std::thread::sleep(moment);
                self.managers[lost].resume();
                "killed"
            }
            2 => {
                self.managers[leader].restart(Signal::TERM);
                "restarted"
            }
            3 => {
                self.signal(leader, Signal::STOP);
                std::thread::sleep(moment);
                self.signal(leader, Signal::CONT);
                "paused"
            }
            4 => {
                self.network.isolate(leader);
                std::thread::sleep(moment);
                self.network.heal();
                "isolated"
            }
            5 | 6 => {
                // Drop all packets from the leader to one other manager, or to all. Packets to the
                // leader still arrive.
                for at in (0..hosts).filter(|at| *at != leader && (kind == 6 || *at == other)) {
                    self.network.cut(leader, at);
                }
                std::thread::sleep(moment);
                self.network.heal();
                "cut in one direction"
            }
            7 | 8 => {
                self.network.slow(if kind == 7 { leader } else { other });
                std::thread::sleep(moment);
                self.network.heal();
                "slowed"
            }
            _ => {
                let seconds = self.rng.below(1200) as i64 - 600;
                self.clocks[leader].set_seconds(seconds);
                std::thread::sleep(moment);
                self.clocks[leader].set_seconds(0);
                "moved its clock"
            }
        }
    }
}

fn run(hosts: usize) {
    let seconds = if is_soak() { 600 } else { 12 };
    let seed = std::env::var("KEYHOLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| u64::from(std::process::id()));
    println!("KEYHOLE_SEED={seed}");
    let network = Network::new(hosts);
    let test_env = Arc::new(TestEnv::new());
    let clocks: Vec<Clock> =
        (0..hosts).map(|at| Clock::new(test_env.dir().join(format!("clock{at}")))).collect();
    let mut managers = Cluster::start_on_network(&test_env, &network, &clocks);
    let shared = Arc::new(Shared {
        sockets: managers.iter().map(|manager| manager.socket().to_owned()).collect(),
        started: Instant::now(),
        asked: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|at| runtime.spawn(client(shared.clone(), seed ^ (at as u64 + 1) << 32)))
        .collect();
    let mut faults =
        Faults { managers: &mut managers, clocks: &clocks, network: &network, rng: Rng(seed) };
    let mut struck: BTreeMap<&str, usize> = BTreeMap::new();
    // A busy machine needs more time until there are enough operations.
    while shared.started.elapsed() < Duration::from_secs(seconds)
        || shared.asked.load(Ordering::Relaxed) < MIN_OPERATIONS + MIN_OPERATIONS / 4
    {
        *struck.entry(faults.inject()).or_default() += 1;
        std::thread::sleep(Duration::from_millis(200));
    }
    shared.stop.store(true, Ordering::Relaxed);
    let mut history: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for client in clients {
        for (name, operation) in runtime.block_on(client).unwrap() {
            history.entry(name).or_default().push(operation);
        }
    }
    // In the end, every manager has to show everything that was acknowledged.
    for manager in &managers {
        wait::until("the manager to answer", || match manager.keyhole(["secret", "ls", "-q"]) {
            finished if finished.code == 0 => Ok(()),
            finished => Err(finished.stderr),
        });
        let operator = runtime.block_on(Operator::connect(manager.socket())).unwrap();
        for (name, operations) in &mut history {
            for input in READS {
                let called = shared.now();
                let read = definite_result(runtime.block_on(execute(&operator, name, input)));
                let output = match read {
                    Ok(output) => output,
                    Err(Some(status)) => refusal_output(input, &status),
                    Err(None) => panic!("no answer in peace"),
                };
                let answered = Some((shared.now(), output));
                operations.push(Operation { called, answered, input });
            }
        }
    }
    let mut operations = 0;
    let mut lost = 0;
    for (name, history) in &mut history {
        history.sort_by_key(|operation| operation.called);
        operations += history.len();
        lost += history.iter().filter(|operation| operation.answered.is_none()).count();
        if let Err(reason) = check(history) {
            panic!("{name}: {reason}\n{history:#?}");
        }
    }
    println!(
        "{operations} operations on {} secrets, {lost} without an answer; {struck:?}",
        history.len()
    );
    assert!(operations > MIN_OPERATIONS, "{operations} operations show little");
}

#[test]
#[ignore = "needs root"]
fn a_history_of_three_managers_is_linearizable() {
    run(3);
}

#[test]
#[ignore = "needs root"]
fn a_history_of_five_managers_is_linearizable() {
    run(5);
}
