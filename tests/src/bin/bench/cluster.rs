//! Part e of the benchmark. Measures a cluster of three managers. The figures are the created
//! secrets per second, and the time until writes work again after the leader was killed. Also
//! measures a new manager that receives 100,000 secrets.
//!
//! The managers are separate processes with separate files on one disk. So they share the CPUs and
//! the syncs of the disk. Managers on separate machines would be faster.

use std::time::{Duration, Instant};

use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, wait};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::create::{connect, create_all, create_sealed, seal};
use crate::figure::{Aim, Figure, median, quantile};
use crate::resources::memory;

/// For each measurement: the number of callers, and of secrets to create in one round.
const LEVELS: [(usize, usize); 3] = [(1, 2_000), (16, 10_000), (256, 20_000)];
const ROUND: Duration = Duration::from_secs(2);
const ROUNDS: usize = 3;
/// The writes of an ordinary day: 50 a second, for 10 seconds.
const WRITES: u32 = 500;
const PAUSE: Duration = Duration::from_millis(20);
const KILLS: usize = 20;
const SECRETS: usize = 100_000;
const CALLERS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The longest time in seconds and the most memory in MiB for a new manager. A machine that is busy
/// with other work can reach these aims too.
const TIME_AIM: Aim = Aim::AtMost(20.0);
const MEMORY_AIM: Aim = Aim::AtMost(500.0);

pub(crate) fn measure() -> Vec<Figure> {
    let mut managers = Cluster::start_many(3);
    let runtime = Runtime::new().expect("a runtime");
    let mut figures: Vec<Figure> =
        LEVELS.iter().map(|level| create_figure(&managers, &runtime, *level)).collect();
    figures.push(steady(&managers, &runtime));
    figures.push(failover(&mut managers, &runtime));
    drop(managers);
    figures.extend(newcomer(&runtime));
    figures
}

/// Measures how many secrets are created per second. The callers are spread over all managers, as
/// operators are in practice.
fn create_figure(
    managers: &[Cluster],
    runtime: &Runtime,
    (callers, creates): (usize, usize),
) -> Figure {
    let manager_index = |number: usize| number % managers.len();
    let sockets = (0..callers).map(|number| managers[manager_index(number)].socket());
    let operators = runtime.block_on(async {
        let mut operators = Vec::new();
        for socket in sockets {
            operators.push(Operator::connect(socket).await.expect("it serves"));
        }
        operators
    });
    let rates: Vec<f64> = (0..ROUNDS)
        .map(|round| {
            // A value is encrypted for the manager that receives it, so each manager needs its own
            // requests.
            let sealed = |(share, operator): (usize, &Operator)| {
                let name = move |number| format!("e{callers}-{round}-{share}-{number}");
                seal(operator, (0..creates / managers.len()).map(name))
            };
            let shares: Vec<_> =
                operators.iter().take(managers.len()).enumerate().map(sealed).collect();
            let callers = operators.iter().enumerate().map(|(number, operator)| {
                (operator.clone(), shares[manager_index(number)].clone())
            });
            runtime.block_on(create_sealed(callers, ROUND))
        })
        .collect();
    let name = format!(
        "three managers: creates, {callers} {}",
        if callers == 1 { "caller" } else { "callers" }
    );
    Figure::new('e', name, quantile(&rates, 1.0), "/s").with("median round", median(&rates))
}

/// Measures how long each of 50 writes per second takes, from the time when it is due. The writes go
/// to each manager in turn.
fn steady(managers: &[Cluster], runtime: &Runtime) -> Figure {
    let took: Vec<f64> = runtime.block_on(async {
        let mut operators = Vec::new();
        for manager in managers {
            operators.push(Operator::connect(manager.socket()).await.expect("it serves"));
        }
        let start = tokio::time::Instant::now() + PAUSE;
        let writes = (0..WRITES).zip(operators.iter().cycle()).map(|(number, operator)| {
            let operator = operator.clone();
            let due = start + PAUSE * number;
            tokio::spawn(async move {
                tokio::time::sleep_until(due).await;
                operator
                    .create(&format!("steady-{number}"), &[b'k'; 1024])
                    .await
                    .expect("a secret");
                due.elapsed().as_secs_f64() * 1e3
            })
        });
        let writes: Vec<_> = writes.collect();
        futures::future::try_join_all(writes).await.expect("no panic")
    });
    Figure::new(
        'e',
        "three managers: 50 creates per second, 99 % within",
        quantile(&took, 0.99),
        "ms",
    )
    .aim(Aim::AtMost(20.0))
    .with("median ms", median(&took))
    .with("slowest ms", quantile(&took, 1.0))
}

/// Measures the time from `kill -9` of the leader to the answer to the next write.
fn failover(managers: &mut [Cluster], runtime: &Runtime) -> Figure {
    let took = Vec::from_iter((0..KILLS).map(|round| kill_leader(managers, runtime, round)));
    Figure::new('e', "three managers: writes after kill -9 of the leader", median(&took), "s")
        .aim(Aim::AtMost(2.0))
        .with("kills", took.len() as f64)
        .with("slowest", quantile(&took, 1.0))
}

/// Returns the seconds until the next write, after the killed manager is back.
pub(crate) fn kill_leader(managers: &mut [Cluster], runtime: &Runtime, round: usize) -> f64 {
    let lost = Cluster::leader(managers);
    let other = (lost + 1) % managers.len();
    let operator =
        runtime.block_on(Operator::connect(managers[other].socket())).expect("it serves");
    managers[lost].stop(Signal::KILL);
    let started = Instant::now();
    let mut tries = 0;
    wait::until("a write", || {
        tries += 1;
        let name = format!("failover-{round}-{tries}");
        runtime.block_on(operator.create(&name, b"v")).map_err(|status| status.message().to_owned())
    });
    let took = started.elapsed().as_secs_f64();
    managers[lost].resume();
    wait_for_catch_up(&managers[other], &managers[lost]);
    took
}

fn wait_for_catch_up(observer: &Cluster, follower: &Cluster) {
    let address = follower.address().to_string();
    wait::until_within(TIMEOUT, "it to catch up", || {
        let list = observer.keyhole([
            "manager",
            "ls",
            "--format",
            "{{.Address}} {{.Role}} {{.Status}} {{.Behind}}",
        ]);
        let has_caught_up = list.stdout.lines().any(|line| {
            line.starts_with(&address) && line.contains("Voter") && line.ends_with("Reachable 0")
        });
        if has_caught_up { Ok(()) } else { Err(list.stdout) }
    });
}

/// Adds a manager to a new cluster with 100,000 secrets of 1 KiB. After that, it is restarted.
///
/// The new manager receives all secrets in one snapshot, which needs the most memory. Without the new
/// store keys, the size of the last snapshot would depend on the speed of the earlier writes.
fn newcomer(runtime: &Runtime) -> Vec<Figure> {
    let mut managers = Cluster::start_many(3);
    let leader = Cluster::leader(&managers);
    let operators = runtime.block_on(connect(managers[leader].socket(), CALLERS));
    let names = (0..SECRETS).map(|number| format!("n{number}"));
    runtime.block_on(create_all(&operators, names, TIMEOUT));
    managers[leader].ok(["cluster", "rotate-store-keys", "--wait"]);
    let filled = memory(managers[leader].manager().pid());
    let started = Instant::now();
    let newcomer = managers[leader].join();
    wait_for_catch_up(&managers[leader], &newcomer);
    let took = started.elapsed().as_secs_f64();
    managers.push(newcomer);
    let last = managers.len() - 1;
    let leader_memory = memory(managers[leader].manager().pid());
    let receiver_memory = memory(managers[last].manager().pid());
    let installed = managers[last].manager().log().contains("installing a snapshot");
    assert!(installed, "it came by a snapshot");
    let started = Instant::now();
    managers[last].restart(Signal::TERM);
    let restarted = started.elapsed().as_secs_f64();
    vec![
        Figure::new('e', "100,000 secrets: until a newcomer has them and votes", took, "s")
            .aim(TIME_AIM)
            .gated(),
        Figure::new('e', "100,000 secrets: its memory at most", receiver_memory.peak, "MiB")
            .aim(MEMORY_AIM)
            .gated()
            .with("its RSS MiB", receiver_memory.rss)
            .with("leader's RSS before", filled.rss)
            .with("leader's peak", leader_memory.peak),
        Figure::new('e', "100,000 secrets: its restart until it serves", restarted, "s")
            .aim(TIME_AIM)
            .gated(),
    ]
}
