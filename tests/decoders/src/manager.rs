//! The parsers of managers: commands and rows, calls between managers, snapshots, backups and the
//! audit log.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::sync::LazyLock;

use age::pq::Identity;
use age::secrecy::ExposeSecret;
use keyhole_audit::{DeliverySnapshot, Event, EventActor, Query, QueryFilter, SecretNames};
use keyhole_manager::audit::{
    AuditConfig, AuditFiles, AuditLog, ChainHead, MIN_FILE_BYTES, Verifier, VerifyReport, files,
    node_checkpoints, open,
};
use keyhole_manager::codec::{
    decode_envelope, decode_row, encode_envelope, encode_row, row_from_bytes,
};
use keyhole_manager::oidc;
use keyhole_manager::peer_reports::decode_sessions_reply;
use keyhole_manager::raft::{SnapshotData, SnapshotInput, decoders};
use keyhole_manager::seal::backup::{BackupKey, BackupReader};
use keyhole_manager::store::StoreIdentity;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_state::login::{LoginRule, LoginSettings};
use keyhole_state::{Scope, State};
use prost::Message;
use tempfile::TempDir;

use crate::pieces;

/// Applies each piece as a command to the state that the previous pieces left. Also reads each
/// piece as a row of the store.
pub(crate) fn command(bytes: &[u8]) {
    let mut state = State::default();
    for (index, piece) in (1..).zip(pieces(bytes)) {
        if let Ok(row) = row_from_bytes(piece) {
            assert_eq!(decode_row(encode_row(&row)).as_ref(), Ok(&row));
        }
        let Ok(Ok(envelope)) = v1::Envelope::decode(piece).map(decode_envelope) else { continue };
        assert_eq!(decode_envelope(encode_envelope(&envelope)).as_ref(), Ok(&envelope));
        // The state may accept the command or refuse it. Both are correct.
        let _ = state.apply(index, &envelope);
        let rows = state.row_keys().into_iter().filter_map(|key| state.row(key));
        let reloaded =
            rows.map(|row| decode_row(encode_row(&row)).expect("what is applied is kept"));
        assert!(State::from_rows(index, reloaded) == state, "a restart changes the state");
    }
}

/// Reads the input as an entry of the log, as a vote, and as each of the calls between managers.
pub(crate) fn peer(bytes: &[u8]) {
    let all = [
        decode_sessions_reply,
        decoders::log_entry,
        decoders::vote,
        decoders::applied,
        decoders::append,
        decoders::ballot,
        decoders::transfer,
        decoders::answers,
    ];
    // An error is a correct result. Only a panic is a bug.
    for decoder in all {
        let _ = decoder(bytes);
    }
}

/// Reads a snapshot from its chunks, and loads the state from its rows.
pub(crate) fn snapshot(bytes: &[u8]) {
    let mut input = SnapshotInput::default();
    for piece in pieces(bytes) {
        let Ok(chunk) = v1::SnapshotChunk::decode(piece) else { return };
        if input.push(chunk).is_err() {
            return;
        }
    }
    if let Ok((_, SnapshotData::Rows(rows))) = input.finish() {
        let state = State::from_rows(1, rows);
        // These rows may form a state that no cluster can reach. The code must still be able to
        // inspect such a state.
        let _ = (state.check_invariants(), state.row_keys());
    }
}

static RECIPIENT: LazyLock<Identity> = LazyLock::new(Identity::generate);

/// Reads the input as an encrypted backup file. Then encrypts the input correctly and reads the
/// result. So the code after the decryption is tested too.
pub(crate) fn backup(bytes: &[u8]) {
    let identity = RECIPIENT.to_string();
    let unlock = || {
        let copy = SecretBytes::copy_and_wipe(&mut identity.expose_secret().as_bytes().to_vec());
        BackupKey::Identities(copy.expect("there is memory"))
    };
    read_backup(bytes, &unlock());
    let mut sealed = Vec::new();
    let recipient = RECIPIENT.to_public();
    let to = age::Encryptor::with_recipients(std::iter::once(&recipient as &dyn age::Recipient));
    let mut out = to.expect("a recipient").wrap_output(&mut sealed).expect("to memory");
    out.write_all(bytes).expect("to memory");
    out.finish().expect("to memory");
    read_backup(&sealed, &unlock());
}

fn read_backup(bytes: &[u8], unlock: &BackupKey) {
    let Ok(mut reader) = BackupReader::open(bytes, unlock) else { return };
    let mut seen = 0;
    while let Ok(Some(rows)) = reader.next_rows(seen) {
        seen += rows.len() as u64;
    }
}

/// The directory for the audit files.
static DIR: LazyLock<TempDir> =
    LazyLock::new(|| tempfile::tempdir_in("/dev/shm").expect("a tmpfs"));

/// Reads the input as the files of an audit log, separated by zero bytes. Verifies them, and then
/// appends to the log as a restarted manager does.
pub(crate) fn audit(bytes: &[u8]) {
    let names = (1..).map(|number| format!("audit-{number:06}.jsonl"));
    let has_new_line = verify_and_continue(names.zip(bytes.split(|byte| *byte == 0)));
    // The audit must get a new line, unless the input already had a line for `LAST_INDEX`.
    let has_line = bytes.windows(20).any(|part| part == LAST_INDEX.to_string().as_bytes());
    assert!(has_line || has_new_line, "it has no line");
}

/// As [`audit`], but the input is one compressed file.
pub(crate) fn compressed_audit(bytes: &[u8]) {
    verify_and_continue([("audit-000001.jsonl.gz".to_owned(), bytes)]);
}

/// Returns whether the audit got a new line.
fn verify_and_continue<'a>(files: impl IntoIterator<Item = (String, &'a [u8])>) -> bool {
    let dir = DIR.path();
    fs::remove_dir_all(dir).expect("it is ours");
    fs::create_dir(dir).expect("it is ours");
    for (name, file) in files {
        fs::write(dir.join(name), file).expect("it is ours");
    }
    let reports = [false, true].map(|all| verify(Verifier::new(None, all)));
    verify(Verifier::for_node(None, true));
    let _damaged = node_checkpoints(&audit_files(), &audit_files());
    run_all_queries(&AuditFiles(dir.into()));
    assert!(
        reports.iter().flat_map(|report| &report.problems).all(|problem| !problem.what.is_empty())
    );
    let config = AuditConfig { file_bytes: MIN_FILE_BYTES, ..AuditConfig::default() };
    let audit = AuditLog::open(dir, &config).expect("any bytes are followed");
    let writer = StoreIdentity { cluster: "c".into(), manager: "m".into(), member: 1 };
    audit.begin(writer, ChainHead { seq: 3, hash: [7; 32] });
    audit.resume_after(7);
    audit.record_applied([&Event::new(LAST_INDEX, 1, EventActor::Manager { member: 1 }, "x")]);
    verify(Verifier::new(None, false)).lines > reports[0].lines
}

/// Damaged files may make a query fail, but not panic.
fn run_all_queries(files: &AuditFiles) {
    let mut state = State::default();
    state.skip(LAST_INDEX);
    let named = |name: &str| Some(name.to_owned());
    let questions = [
        QueryFilter { actor: named("0"), ..QueryFilter::default() },
        QueryFilter { secret: named("pw"), service: named("web"), ..QueryFilter::default() },
    ];
    let limited = Scope::new(&["p*".to_owned()], &[]).expect("it is a pattern");
    for question in questions {
        for scope in [Scope::ALL, limited.clone()] {
            let query = Query::new(&state, question.clone(), scope);
            let _ = query.changes(files);
            let _ = query.reads(files, &SecretNames::from_state(&state));
            let _ = query.exposed(files, DeliverySnapshot::from_state(&state, None));
            let _ = query.lost_access(files, DeliverySnapshot::from_state(&state, None));
        }
    }
}

const LAST_INDEX: u64 = u64::MAX;

fn audit_files() -> Vec<PathBuf> {
    let files = files(DIR.path()).expect("the folder is ours");
    files.into_iter().map(|(_, path)| path).collect()
}

fn verify(mut verifier: Verifier) -> VerifyReport {
    for path in audit_files() {
        let file = open(&path).expect("it is there");
        verifier.verify_file(&path.display().to_string(), file).expect("it is in memory");
    }
    verifier.finish()
}

/// A template. All its secrets have the value that follows the first NUL byte.
pub(crate) fn template(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let Ok(template) = keyhole_domain::ParsedTemplate::parse(parts.next().unwrap_or_default())
    else {
        return;
    };
    let value = parts.next().unwrap_or_default();
    if let Ok(rendered) = keyhole_render::render_template(&template, |_| {
        keyhole_secmem::SecretBytes::concat(&[value])
    }) {
        assert!(rendered.value.len() <= keyhole_domain::MAX_SECRET_BYTES);
    }
}

/// Three lines: an issuer's keys, a token, and claims as if their signature had been verified.
pub(crate) fn id_token(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let [keys, token, claims] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else { return };
    if let Ok(keys) = serde_json::from_str::<oidc::KeySet>(keys) {
        let _ = keys.verify(token);
    }
    if let Ok(Ok(claims)) = serde_json::from_str(claims).map(oidc::parse_claims) {
        let settings =
            LoginSettings { issuer: "i".into(), audience: "a".into(), ..Default::default() };
        assert!(LoginRule { settings, claims: Vec::new() }.admit(&claims, "n", 9).is_err());
    }
}
