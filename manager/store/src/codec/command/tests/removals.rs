//! The commands of level 7 about removed secrets.

use keyhole_domain::{Labels, SecretId, ValueKey, Version};
use keyhole_state::{Command, NewTemplate, RotateItem};

use super::value;

/// `index` is that of the command before these.
pub(super) fn commands(index: u64) -> Vec<Command> {
    let [input, result] = [60, 61].map(|n| SecretId::from_entropy([n; 16]));
    let name = |name: &str| name.parse().unwrap();
    let template = |expected, version| {
        Box::new(NewTemplate {
            name: name("result"),
            labels: Labels::default(),
            expected,
            text: value(1),
            inputs: vec![ValueKey { secret: input, version: Version::FIRST }],
            field: None,
            result: RotateItem { id: result, version, value: value(2) },
        })
    };
    let rendered = Some(template(index + 3, Version::FIRST.next()));
    vec![
        Command::CreateSecret {
            id: input,
            name: name("input"),
            labels: Labels::default(),
            value: value(3),
        },
        Command::WriteTemplate(template(0, Version::FIRST)),
        Command::RemoveSecret { id: result },
        Command::RestoreSecret { id: result, name: name("result"), rendered },
        Command::PurgeSecret { id: result, name: name("result") },
        Command::ForgetRemovedSecrets,
    ]
}
