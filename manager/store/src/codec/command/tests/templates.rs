//! The part of the history that writes templates, and secrets from an external store.

use super::*;

/// `index` is that of the command before these.
pub(super) fn commands(index: u64) -> Vec<Command> {
    let [first, second, result, field] = [18, 19, 20, 21].map(|n| SecretId::from_entropy([n; 16]));
    let value = || SealedValue { epoch: 2, ..value(9) };
    let item =
        |id, number| RotateItem { id, version: Version::new(number).unwrap(), value: value() };
    let create = |id, name: &str| Command::CreateSecret {
        id,
        name: name.parse().unwrap(),
        labels: Labels::default(),
        value: value(),
    };
    let write = |name: &str, expected, secret, field: Option<&str>, result| {
        Command::WriteTemplate(Box::new(keyhole_state::NewTemplate {
            name: name.parse().unwrap(),
            labels: Labels::new([("a".into(), "b".into())].into()).unwrap(),
            expected,
            text: value(),
            inputs: vec![keyhole_domain::ValueKey { secret, version: Version::FIRST }],
            field: field.map(str::to_owned),
            result,
        }))
    };
    let source = |step| Command::RotateAtSource { id: second, step };
    let run = Revision { incarnation: 3, index: index + 8 };
    let version = Version::new(3).unwrap();
    vec![
        create(first, "first"),
        create(second, "second"),
        write("result", 0, first, None, item(result, 1)),
        write("result", index + 3, second, None, item(result, 2)),
        write("first.field.a", 0, first, Some("a"), item(field, 1)),
        Command::RotateSecrets {
            items: vec![item(second, 2)],
            results: vec![RenderedResult::Changed(item(result, 3))],
            mismatches: Vec::new(),
        },
        Command::RollbackSecret {
            id: second,
            to: Some(Version::FIRST),
            results: vec![RenderedResult::Changed(item(result, 4))],
        },
        source(SourceStep::Begin { name: "second".parse().unwrap() }),
        source(SourceStep::Deliver {
            run,
            credential: "a".into(),
            version,
            value: value(),
            results: vec![RenderedResult::Changed(item(result, 5))],
            mismatches: Vec::new(),
        }),
    ]
}

/// `index` is that of the command before these.
pub(super) fn external_store(index: u64) -> Vec<Command> {
    let [user, password, result] = [30, 31, 32].map(|n| SecretId::from_entropy([n; 16]));
    let value = || SealedValue { epoch: 2, ..value(9) };
    let next = |id| RotateItem { id, version: Version::FIRST.next(), value: value() };
    let first = |secret| keyhole_domain::ValueKey { secret, version: Version::FIRST };
    let field = |id, name: &str| keyhole_state::NewField {
        id,
        name: name.parse().unwrap(),
        value: value(),
    };
    let item = keyhole_state::StoreItem {
        section: "shop.*".parse().unwrap(),
        store: "vault a".into(),
        address: None,
        name: "db".into(),
        stamp: "1".into(),
    };
    let new = vec![field(user, "shop.db.user"), field(password, "shop.db.password")];
    let sync =
        keyhole_state::ItemSync { item, seen: 0, adopt: true, new, changed: vec![], same: vec![] };
    let service = |expected, spec| {
        let id = ServiceId::from_entropy([33; 16]);
        let change =
            keyhole_state::ServiceChange { id, name: "filed".parse().unwrap(), expected, spec };
        Command::ApplyServices { changes: vec![change] }
    };
    let spec = ServiceRequest { pods: vec!["a/b".parse().unwrap()], ..ServiceRequest::default() };
    vec![
        Command::SyncItems { items: vec![sync.clone()], results: vec![], mismatches: vec![] },
        Command::WriteTemplate(Box::new(keyhole_state::NewTemplate {
            name: "url".parse().unwrap(),
            labels: Labels::default(),
            expected: 0,
            text: value(),
            inputs: vec![first(password)],
            field: None,
            result: RotateItem { version: Version::FIRST, ..next(result) },
        })),
        Command::SyncItems {
            items: vec![keyhole_state::ItemSync {
                seen: index + 1,
                new: vec![],
                changed: vec![next(password)],
                same: vec![first(user)],
                ..sync
            }],
            results: vec![RenderedResult::Changed(next(result))],
            mismatches: vec![],
        },
        Command::ForgetOrigin { id: user },
        service(0, Some(spec)),
        service(index + 5, None),
    ]
}
