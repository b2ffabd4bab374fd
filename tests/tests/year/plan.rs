//! Draws the events of a year, and writes and reads them as text. Months are separated by `;`. An
//! event is `KIND:VARIANT:NUMBER`, and draws its delay, its machine and its duration from the number.

use std::fmt;
use std::thread::sleep;
use std::time::Duration;

use super::events::{EventKind, OTHER_EVENTS, SECRET_EVENTS};
use super::site::Site;
use crate::cluster::linearizability::Rng;

const MONTHS: usize = 12;
const MAX_DELAY_MILLIS: usize = 10_000;

pub(super) struct Plan {
    pub(super) months: Vec<Vec<Event>>,
}

pub(super) struct Event {
    kind: &'static EventKind,
    variant: &'static str,
    number: u64,
}

impl Plan {
    /// Each month changes a secret beside two other events, and each kind occurs in each year.
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let mut months = Vec::from_iter((0..MONTHS).map(|_| Vec::new()));
        for (kinds, per_month) in [(SECRET_EVENTS, 1), (OTHER_EVENTS, 2)] {
            let variants = Vec::from_iter(
                kinds.iter().flat_map(|kind| kind.variants.iter().map(move |name| (kind, *name))),
            );
            let mut deck = Vec::from_iter(
                kinds.iter().map(|kind| (kind, kind.variants[rng.below(kind.variants.len())])),
            );
            deck.resize_with(MONTHS * per_month, || variants[rng.below(variants.len())]);
            for index in 0..deck.len() {
                let (kind, variant) = deck.swap_remove(rng.below(deck.len()));
                let number = rng.below(1000) as u64;
                months[index % MONTHS].push(Event { kind, variant, number });
            }
        }
        Self { months }
    }

    pub(super) fn parse(text: &str) -> Self {
        let month = |text: &str| text.split_whitespace().map(Event::parse).collect();
        Self { months: text.split(';').map(month).collect() }
    }

    pub(super) fn event_count(&self) -> usize {
        self.months.iter().map(Vec::len).sum()
    }
}

impl Event {
    fn parse(text: &str) -> Self {
        let [name, variant, number] = text.split(':').collect::<Vec<_>>()[..] else {
            panic!("{text} is not KIND:VARIANT:NUMBER");
        };
        let kind = SECRET_EVENTS.iter().chain(OTHER_EVENTS).find(|kind| kind.name == name);
        let kind = kind.unwrap_or_else(|| panic!("there is no event {name}"));
        let Some(variant) = kind.variants.iter().find(|known| **known == variant) else {
            panic!("{name} has only the variants {:?}", kind.variants);
        };
        Self { kind, variant, number: number.parse().expect("an event ends with a number") }
    }

    pub(super) fn run(&self, site: &Site) {
        let mut rng = Rng(self.number);
        sleep(Duration::from_millis(rng.below(MAX_DELAY_MILLIS) as u64));
        site.log(&format!("{self} begins"));
        (self.kind.run)(site, self.variant, &mut rng);
        site.log(&format!("{self} is over"));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let month = |events: &Vec<Event>| Vec::from_iter(events.iter().map(Event::to_string));
        let months = Vec::from_iter(self.months.iter().map(|events| month(events).join(" ")));
        f.write_str(&months.join("; "))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.kind.name, self.variant, self.number)
    }
}

#[test]
fn a_year_has_every_kind_of_event_and_can_be_replayed() {
    for seed in 0..20 {
        let text = Plan::draw(seed).to_string();
        for kind in SECRET_EVENTS.iter().chain(OTHER_EVENTS) {
            assert!(text.contains(&format!("{}:", kind.name)), "{text}");
        }
        assert_eq!(Plan::parse(&text).to_string(), text);
    }
}
