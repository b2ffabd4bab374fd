//! A year in which nobody watches. Ordinary events overlap on a site that the guides have set up,
//! while clients poll its applications. Run it with `KEYHOLE_SEED=N scripts/soak year`.
//!
//! The year begins with the upgrade from the previous release, and ends with a restore. Each month
//! between them starts three events within a few seconds, and is judged when they are over.
//! `KEYHOLE_EVENTS` replays the list that a run prints, or any part of it. The timing still varies.
//!
//! To add an event, write a function in `events.rs`, and list it there.

mod advice;
mod clients;
mod events;
mod guides;
mod host;
mod judge;
mod login;
mod open_services;
mod plan;
mod remains;
mod single_server;
mod site;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, thread};

use self::plan::Plan;
use self::remains::Sizes;
use self::site::Site;

/// The longest that anything may take to come back by itself. A rollout waits five minutes for a replica.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(6);

#[test]
#[ignore = "needs root, and the packages from scripts/soak"]
fn the_applications_serve_through_a_year() {
    let dir = PathBuf::from(env::var_os("KEYHOLE_YEAR").expect("scripts/soak year sets it"));
    let seed = env::var("KEYHOLE_SEED")
        .map_or(u64::from(std::process::id()), |seed| seed.parse().expect("a seed is a number"));
    let plan = match env::var("KEYHOLE_EVENTS") {
        Ok(events) => Plan::parse(&events),
        Err(_) => Plan::draw(seed),
    };
    let recipe = format!("KEYHOLE_SEED={seed} KEYHOLE_EVENTS='{plan}'");
    println!("{recipe}");

    let site = Site::new(&dir);
    let outcome = catch_unwind(AssertUnwindSafe(|| live(&site, &plan)));
    let mut faults = site.faults();
    if outcome.is_err() {
        faults.push("the year was cut short by the panic above".to_owned());
    }
    println!("{} events, {} requests", plan.event_count(), site.clients.request_count());
    if !faults.is_empty() {
        let logs = dir.join(format!("seed-{seed}"));
        site.save_logs(&logs);
        drop(site);
        panic!("{}\n{recipe}\nThe logs are in {}", faults.join("\n"), logs.display());
    }
}

fn live(site: &Site, plan: &Plan) {
    guides::set_up(site);
    guides::upgrade(site);
    judge::settle(site);
    let sizes = Sizes::measure(site);

    judge::while_watching_status(site, || {
        for (number, month) in (1..).zip(&plan.months) {
            site.log(&format!("month {number}"));
            let was_left_broken = advice::has_bad_value(site);
            thread::scope(|scope| {
                for event in month {
                    scope.spawn(|| event.run(site));
                }
            });
            site.clients.wait_until_serving("");
            // After a bad value, another month passes before somebody looks.
            if was_left_broken || !advice::has_bad_value(site) {
                judge::settle(site);
            }
        }
        judge::wait_for_free_role(site);
        judge::settle(site);
        judge::wait_for_quiet_rotation(site);
    });
    sizes.wait_until_regained(site);

    guides::restore(site);
    judge::wait_for_quiet_rotation(site);
    remains::search_for_values(site);
}
