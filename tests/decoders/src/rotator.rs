//! What the rotator and `secret import` read.

use std::collections::BTreeMap;

use keyhole_launcher::env_file::{EnvDialect, parse};
use keyhole_rotator::stores::walk::StoreWalk;

pub(crate) fn env_file(bytes: &[u8]) {
    let _any_results = [EnvDialect::Written, EnvDialect::Rendered].map(|run| parse(bytes, run));
    let literal = parse(bytes, EnvDialect::Literal);
    if let Ok(common) = parse(bytes, EnvDialect::Import) {
        let literal = literal.expect("--literal takes more files");
        assert!(
            common
                .iter()
                .map(|variable| &variable.name)
                .eq(literal.iter().map(|variable| &variable.name))
        );
    }
}

pub(crate) fn fetched_page(bytes: &[u8]) {
    let Ok(page) = serde_json::from_slice(bytes) else { return };
    let section = "shop.*".parse().expect("it is valid");
    let mut walk = StoreWalk::default();
    let items = walk.process_page(&section, page, &BTreeMap::new()).unwrap_or_default();
    for (name, value) in items.iter().flat_map(|item| &item.secrets) {
        assert!(name.as_str().starts_with("shop.") && !value.as_slice().is_empty());
    }
    assert!(
        !walk
            .problems
            .iter()
            .chain(&walk.warnings)
            .any(|message| message.contains(char::is_control))
    );
}
