//! What this program writes at a cluster level must contain only what the released managers of this
//! level know. An older manager would drop an unknown field without a message.
//!
//! [`RELEASED`] is `store.proto` as the previous release has it.

use std::collections::BTreeSet;
use std::path::Path;

use keyhole_domain::PREVIOUS_LEVEL;
use keyhole_state::{Row, State};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};

use super::{decode_envelope, encoded_records};

/// Levels 5 and 6 have the same messages.
const RELEASED: &str = "../../tests/fixtures/golden/store-5.proto";

fn pool(file: &str) -> DescriptorPool {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let files = protox::compile([&file], [file.parent().unwrap()]).unwrap();
    DescriptorPool::from_file_descriptor_set(files).unwrap()
}

fn message(pool: &DescriptorPool, record: &(u32, &'static str, Vec<u8>)) -> DynamicMessage {
    let kind = pool.get_message_by_name(&format!("keyhole.v1.{}", record.1)).unwrap();
    DynamicMessage::decode(kind, &*record.2).unwrap()
}

/// Calls `visit` for a message and for all messages in it.
fn walk(message: &DynamicMessage, visit: &mut impl FnMut(&DynamicMessage)) {
    fn walk_value(value: &Value, visit: &mut impl FnMut(&DynamicMessage)) {
        match value {
            Value::Message(message) => walk(message, visit),
            Value::List(list) => list.iter().for_each(|value| walk_value(value, visit)),
            Value::Map(map) => map.values().for_each(|value| walk_value(value, visit)),
            _ => {}
        }
    }
    visit(message);
    message.fields().for_each(|(_, value)| walk_value(value, visit));
}

/// The fields and enum values that a message does not know.
fn unknown(message: &DynamicMessage) -> Vec<String> {
    let mut all = Vec::new();
    walk(message, &mut |message| {
        let name = message.descriptor().full_name().to_owned();
        all.extend(
            message.unknown_fields().map(|field| format!("{name}: field {}", field.number())),
        );
        for (field, value) in message.fields() {
            if let (Kind::Enum(kind), Value::EnumNumber(number)) = (field.kind(), value)
                && kind.get_value(*number).is_none()
            {
                all.push(format!("{}: value {number}", field.full_name()));
            }
        }
    });
    all
}

#[test]
fn managers_of_the_previous_release_know_all_that_is_written_up_to_their_level() {
    let released = pool(RELEASED);
    for record in encoded_records().iter().filter(|record| record.0 <= PREVIOUS_LEVEL) {
        let found = unknown(&message(&released, record));
        assert_eq!(found, [""; 0], "written at level {}, and released managers drop it", record.0);
    }
}

#[test]
fn a_command_that_the_previous_release_would_misread_needs_the_newest_level() {
    let released = pool(RELEASED);
    let state = State::from_rows(1, [Row::Level(PREVIOUS_LEVEL)]);
    for record in encoded_records().iter().filter(|record| record.1 == "Envelope") {
        let command = decode_envelope(Message::decode(&*record.2).unwrap()).unwrap().command;
        let is_known = unknown(&message(&released, record)).is_empty();
        assert_eq!(state.level_allows(&command), is_known, "see `required_level`: {command:?}");
    }
}

/// The other tests see only what `history` writes. So `history` has to write each new field.
#[test]
fn each_new_field_belongs_to_a_level() {
    let released = pool(RELEASED);
    let current = pool("../../proto/keyhole/v1/store.proto");
    let is_new = |field: &FieldDescriptor| {
        let before = released.get_message_by_name(field.parent_message().full_name());
        before.is_none_or(|before| before.get_field(field.number()).is_none())
    };
    // The fields of a map's entry are no fields of their own.
    let mut new: BTreeSet<String> = current
        .all_messages()
        .filter(|message| !message.is_map_entry())
        .flat_map(|message| fields(&message))
        .filter(is_new)
        .map(|field| field.full_name().to_owned())
        .collect();
    for record in encoded_records() {
        walk(&message(&current, &record), &mut |message| {
            for (field, _) in message.fields() {
                new.remove(field.full_name());
            }
        });
    }
    assert_eq!(
        new,
        BTreeSet::new(),
        "add a command that writes them to `history`, after `RaiseLevel`"
    );
}

fn fields(message: &MessageDescriptor) -> Vec<FieldDescriptor> {
    message.fields().collect()
}
