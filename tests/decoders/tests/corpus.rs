//! Tests the corpus of the fuzz targets, which is a directory of inputs for each target. Each function
//! of this crate must read all files of its corpus without a panic.
//!
//! The seeds are the inputs that the fuzzer starts from. The functions below make them, partly from
//! golden files. Golden files contain real data and are part of the repository. A seed with one
//! command or row has the name of this command or row. All other seeds are called `seed-N`.
//! `KEYHOLE_GOLDEN=write` writes the seeds again. Files with other names are inputs that the fuzzer
//! found.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use keyhole_decoders::{ALL, ROOT_KEY, call, joined, pieces};
use keyhole_proto::v1;
use keyhole_secmem::Key32;
use keyhole_wire::token::JoinToken;
use keyhole_wire::unlock_key::unlock_key_text;
use prost::Message;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, DnValue, GeneralSubtree, IsCa, KeyPair,
    KeyUsagePurpose, NameConstraints,
};

const MAX_CORPUS_BYTES: u64 = 300_000;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn corpus() -> PathBuf {
    repository().join("fuzz/corpus")
}

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Reads a golden file. Each line is one record: a kind, and some bytes in hexadecimal.
fn records(path: &str) -> Vec<(String, Vec<u8>)> {
    read(path).lines().map(parse_record).collect()
}

fn parse_record(line: &str) -> (String, Vec<u8>) {
    let (kind, hex) = line.split_once(' ').expect("kind and digits");
    let bytes = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimals"));
    (kind.to_owned(), bytes.collect())
}

fn with_kind(records: &[(String, Vec<u8>)], kind: &str) -> Vec<Vec<u8>> {
    let all = records.iter().filter(|(found, _)| found == kind);
    all.map(|(_, bytes)| bytes.clone()).collect()
}

/// Joins several pieces to one input.
fn join_all(pieces: &[Vec<u8>]) -> Vec<u8> {
    joined(pieces.iter().map(Vec::as_slice))
}

/// Makes a seed for each kind of command and of row, named as in `store.proto`. Names of rows get
/// the prefix `row-`. Two more seeds contain all commands and all rows.
fn commands_and_rows(commands: &[Vec<u8>], rows: &[Vec<u8>]) -> BTreeMap<String, Vec<u8>> {
    let variant = |debug: String| debug.split(['(', ' ']).nth(1).expect("Some(Name(…").to_owned();
    let command = |bytes: &[u8]| {
        variant(format!("{:?}", v1::Envelope::decode(bytes).expect("a command").command))
    };
    let row = |bytes: &[u8]| {
        format!("row-{}", variant(format!("{:?}", v1::Row::decode(bytes).expect("a row").row)))
    };
    let mut named = BTreeMap::from([
        ("all-commands".to_owned(), join_all(commands)),
        ("all-rows".to_owned(), join_all(rows)),
    ]);
    let commands = commands.iter().map(|bytes| (command(bytes), bytes));
    for (name, bytes) in commands.chain(rows.iter().map(|bytes| (row(bytes), bytes))) {
        named.entry(name).or_insert_with(|| join_all(std::slice::from_ref(bytes)));
    }
    named
}

/// The inputs that the fuzzer starts from, by file name.
fn named_seeds(name: &str) -> BTreeMap<String, Vec<u8>> {
    if name == "command" {
        let golden = records("manager/store/src/codec/golden.txt");
        return commands_and_rows(&with_kind(&golden, "command"), &with_kind(&golden, "row"));
    }
    let numbered = (0..).zip(seeds(name));
    numbered.map(|(number, seed)| (format!("seed-{number}"), seed)).collect()
}

fn seeds(name: &str) -> Vec<Vec<u8>> {
    let golden = records("manager/store/src/codec/golden.txt");
    let commands = with_kind(&golden, "command");
    let rows = with_kind(&golden, "row");
    let dispatch = records("tests/fixtures/golden/dispatch.txt");
    let identity =
        fs::read(repository().join("tests/fixtures/golden/node.identity")).expect("it is there");
    let node_identity = v1::NodeIdentity::decode(&*identity).expect("it is one");
    let text = |lines: &[&str]| lines.iter().map(|line| line.as_bytes().to_vec()).collect();
    match name {
        "snapshot" => vec![snapshot(&rows)],
        "backup" => vec![backup(&rows), b"age-encryption.org/v1\n-> X25519 x\n".to_vec()],
        "peer" => peer_calls(&commands),
        "assignment" => vec![assignment(&dispatch)],
        "node_state" => {
            let part =
                v1::AssignmentPart::decode(&*with_kind(&dispatch, "part")[0]).expect("a part");
            let state = v1::NodeState { tasks: part.tasks, mounted: 3, ..Default::default() };
            vec![state.encode_to_vec(), memory(4096, 8), memory(u64::MAX, u64::MAX)]
        }
        "identity" => vec![identity, TASKS.as_bytes().to_vec()],
        "certificate" => {
            let chain: Vec<_> = node_identity
                .chain
                .iter()
                .chain([&node_identity.key])
                .map(|der| der.to_vec())
                .collect();
            let text = pem::encode(&pem::Pem::new("CERTIFICATE", node_identity.chain[0].to_vec()));
            let leaf = node_identity.chain[0].to_vec();
            let root = node_identity.roots[0].to_vec();
            vec![leaf, root, join_all(&chain), text.into_bytes()]
        }
        "root" => roots(&node_identity),
        "key" => {
            let key = Key32::from_bytes(&mut [7; 32]).expect("there is memory");
            let typed = unlock_key_text(&key).expect("there is memory").as_slice().to_vec();
            vec![format!("KH-KEK-1-{}\n", "0f".repeat(32)).into_bytes(), typed]
        }
        "seal" => vec![join_all(&[vec![9; 32], vec![1; 40]]), [vec![1], vec![2; 60]].concat()],
        "audit" => vec![AUDIT.as_bytes().to_vec(), truncated_log(u64::MAX), truncated_log(7)],
        "compressed_audit" => {
            let whole = compressed(AUDIT.as_bytes());
            vec![whole[..whole.len() / 2].to_vec(), whole, compressed(&truncated_log(7))]
        }
        "state_file" => {
            ["readers", "service-reads", "trials", "unreported-reads"].map(node_file).into()
        }
        "store" => store_changes(),
        "proc" => text(&[
            MOUNTS,
            "0::/system.slice/docker-0123456789abcdef.scope\n",
            "0::/a/b (deleted)\n",
        ]),
        "env_file" => {
            text(&["# a\r\nexport A = b # c\nB='x\ny'\nC=\"1\\n2\"\nD=\n", "A=$b#c\nA=\"\\\"\""])
        }
        "fetched_page" => text(&[
            r#"{"items":[{"name":"a/b","stamp":"1","fields":{"c":"eA==","":""}},{"name":"d","error":"e"}],"next":"d","wait":1}"#,
        ]),
        "option" => text(&[
            r#"table {{.ID}}\t{{range .Names}}{{upper . | printf "%-5s"}}{{end}}{{json .Names}}"#,
            r#"{{if eq .ID 7}}{{.At.Format "2006-01-02"}}{{else}}{{join .Names ","}}{{end}}"#,
            r"http://DOMAIN\user:p%40@ss@[::1]:3128/",
            "# a\nA=1 # b\nB='x\ny'\"\\\"\"\r\nexport C=a\\\nb\n",
        ]),
        "other_program" => text(&[
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x0c\x01\x04\0\0\0\x01\x04\x01/\x41\x07/a/sock",
            r#"{"Name":"web","ID":"a","Opts":{"service":"web"}}"#,
            "f00/unit/web.service/pw",
            UNIT_PROPERTIES,
            "7 (a) b) S 1 7 7 0 -1 4194560 0 0 0 0 1 2 0 0 20 0 1 0 99 0 0",
            "/secrets/a%2Fb?q=a+b&code=%ff",
            "id=3 addr=10.0.0.9:4711 name= age=5 user=shop_a\nuser shop_a on #00 ~* +@all",
            "7\t1700000000\t10.0.0.9:4711\tpsql",
        ]),
        "settings_file" => text(&[
            "name = \"a\"\n[services.web]\nsecrets = [\"source=pw,uid=7\"]\non-rotate = \"reload\"\n",
            "[db]\nsource = \"postgres\"\nevery = \"30d\"\nbridge = \"none\"\n",
            "[client]\nuser = keyhole\npassword = 'a b'\n",
            "rediss://admin:p%40ss@db:6379",
            "x: &x {a: [1, 2.5, $$b]}\nservices:\n  web:\n    <<: *x\n---\nservices: !override {}\n",
        ]),
        // Its corpus has a signed token, whose key is gone.
        "id_token" => Vec::new(),
        "template" => text(&[
            "a {{- secret \"db\" | field \"p\" | url -}} {{ `{{` }}\0{\"p\": \"\\ud83d\\ude00 '\"}",
            "{{ secret `a` | trim | base64 | json | sh | pgpass }}\n{{ secret `b` | dotenv }}\0 a:b\n",
        ]),
        "text" => text(&[
            &JoinToken::from_secret(b"root", &mut [5; 16], Default::default()).reveal(),
            "source=pw,target=db/pw,uid=1000,gid=7,mode=0440",
            "node.labels.zone!=eu",
            "db/password",
        ]),
        other => panic!("the target {other} has no seeds"),
    }
}

/// A state file that a node of release 0.3 has written.
fn node_file(name: &str) -> Vec<u8> {
    fs::read(repository().join("tests/fixtures/golden/node-files-0.3").join(name))
        .expect("it is there")
}

#[test]
fn the_state_files_of_release_0_3_are_read() {
    use keyhole_node_fs::evidence;
    use keyhole_node_fs::memory::state_file::{StateContent, decode};

    fn is_read<T: StateContent>() -> bool {
        decode::<T>(&node_file(T::NAME)).is_some()
    }
    assert!(is_read::<evidence::reader_journal::SavedReaders>());
    assert!(is_read::<evidence::service_reads::SavedServiceReads>());
    assert!(is_read::<evidence::exits::SavedCrashWatches>());
    assert!(is_read::<evidence::audit::UnreportedReads>());
}

fn compressed(bytes: &[u8]) -> Vec<u8> {
    use std::io::Write;
    let mut file = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    file.write_all(bytes).expect("it is in memory");
    file.finish().expect("it is in memory")
}

const TASKS: &str = r#"{"format":1,"boot":"boot","tasks":[{"id":"0123456789abcdefghijklmno","service":"web",
"cgroup":77,"path":"/sys/fs/cgroup/x","own":true,"since":5}]}"#;

const MOUNTS: &str = "41 31 0:38 / /sys/fs/cgroup rw,relatime shared:9 master:2 - cgroup2 cgroup2 rw\n\
77 23 0:51 / /run/a\\040b ro,nosuid - fuse.keyhole keyhole-12-34 rw,user_id=0\n";

const UNIT_PROPERTIES: &str = "ExecReload={ path=/bin/kill ; argv[]=kill ; ignore_errors=no ; \
start_time=[Mon 2026-01-05 10:00:00 UTC] ; pid=7 ; code=exited ; status=1 }\n\
Id=web.service\nActiveState=active\nSubState=running\nMainPID=7\nNRestarts=2\n\
StateChangeTimestampMonotonic=5000000\n\n";

const AUDIT: &str = include_str!("audit.jsonl");

/// An audit file that ends in the middle of its second line, as after a crash. `seq` is the number
/// of the first line.
fn truncated_log(seq: u64) -> Vec<u8> {
    let hash = "0".repeat(64);
    format!("{{\"index\":9,\"seq\":{seq},\"hash\":\"{hash}\"}}\n{{\"index").into_bytes()
}

/// The memory in which a worker saves its state. The header says where the saved record is. In a
/// damaged header, this place may be beyond the end.
fn memory(offset: u64, length: u64) -> Vec<u8> {
    let numbers = [3, 1, offset, length].map(u64::to_le_bytes);
    let mut bytes = [b"keyhole\0".as_slice(), numbers.as_flattened(), &[5; 48]].concat();
    bytes.resize(4096, 0);
    [bytes, vec![6; 8]].concat()
}

/// Root CAs like those that organisations have. The key belongs to the first two of them.
fn roots(node_identity: &v1::NodeIdentity) -> Vec<Vec<u8>> {
    let pem = pem::encode(&pem::Pem::new("PRIVATE KEY", ROOT_KEY));
    let key = KeyPair::from_pem(&pem).expect("it is one");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let leaf = node_identity.chain[0].to_vec();
    let input = |root: Vec<u8>| join_all(&[root, pem.clone().into_bytes(), leaf.clone()]);
    let root = |params: &CertificateParams| {
        let signed = params.self_signed(&key).expect("it can be signed");
        signed.der().to_vec()
    };
    let plain = root(&params);
    for (kind, value) in [
        (DnType::CountryName, DnValue::PrintableString("CH".try_into().expect("ASCII"))),
        (DnType::OrganizationName, DnValue::Utf8String("Beispiel für alle".to_owned())),
        (
            DnType::CustomDnType(vec![2, 5, 4, 5]),
            DnValue::Ia5String("7".try_into().expect("ASCII")),
        ),
    ] {
        params.distinguished_name.push(kind, value);
    }
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(3));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let below = |name: &str| GeneralSubtree::DnsName(name.to_owned());
    let permitted_subtrees = vec![below("manager")];
    let excluded_subtrees = vec![below("a.org")];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees });
    vec![input(plain), input(root(&params)), input(node_identity.roots[0].to_vec())]
}

fn snapshot(rows: &[Vec<u8>]) -> Vec<u8> {
    use v1::snapshot_chunk::Chunk;
    let batch: Vec<_> = rows.iter().map(|row| v1::Row::decode(&**row).expect("a row")).collect();
    let header = v1::SnapshotHeader { format: 1, rows: batch.len() as u64, ..Default::default() };
    // A piece of an input has at most 64 KiB.
    let batches = batch.chunks(200).map(|rows| Chunk::Rows(v1::RowBatch { rows: rows.to_vec() }));
    let chunks = std::iter::once(Chunk::Header(header)).chain(batches);
    let encoded: Vec<_> =
        chunks.map(|chunk| v1::SnapshotChunk { chunk: Some(chunk) }.encode_to_vec()).collect();
    join_all(&encoded)
}

fn backup(rows: &[Vec<u8>]) -> Vec<u8> {
    use v1::backup_record::Record;
    let rows: Vec<_> =
        rows.iter().take(3).map(|row| v1::Row::decode(&**row).expect("a row")).collect();
    let header = v1::BackupHeader { format: 1, rows: rows.len() as u64, ..Default::default() };
    let keys =
        v1::BackupKeys { keyring: [(1, vec![5; 32].into())].into(), ca_key: vec![6; 40].into() };
    let trailer = v1::BackupTrailer { sha256: vec![0; 32].into() };
    let mut bytes = b"keyhole backup\n".to_vec();
    for record in [
        Record::Header(header),
        Record::Keys(keys),
        Record::Rows(v1::RowBatch { rows }),
        Record::Trailer(trailer),
    ] {
        let record = v1::BackupRecord { record: Some(record) }.encode_to_vec();
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&record);
    }
    bytes
}

fn peer_calls(commands: &[Vec<u8>]) -> Vec<Vec<u8>> {
    use v1::log_entry::Payload;
    let log = || Some(v1::LogRef { leader: Some(v1::LeaderRef { term: 3, member: 0 }), index: 9 });
    let vote = || {
        let leader = Some(v1::LeaderRef { term: 3, member: 2 });
        Some(v1::Vote { leader, committed: true })
    };
    let node = v1::RaftNode { address: "10.0.0.1:7070".into(), name: "m1".into() };
    let membership = v1::Membership {
        voters: vec![v1::MemberSet { members: vec![1, 2] }, v1::MemberSet { members: vec![2] }],
        nodes: [(1, node.clone()), (2, node)].into(),
    };
    let command = v1::Envelope::decode(&*commands[1]).expect("a command");
    let payloads = [Payload::Command(command), Payload::Membership(membership.clone())];
    let entries: Vec<_> = payloads
        .map(|payload| v1::LogEntry { log: log(), payload: Some(payload), proposal: 7 })
        .into();
    let applied = v1::SnapshotHeader {
        format: 1,
        last: log(),
        membership: Some(v1::StoredMembership { log: log(), membership: Some(membership) }),
        rows: 0,
    };
    vec![
        entries[0].encode_to_vec(),
        applied.encode_to_vec(),
        vote().unwrap_or_default().encode_to_vec(),
        v1::AppendRequest { to: 1, vote: vote(), previous: log(), entries, committed: log() }
            .encode_to_vec(),
        v1::VoteRequest { to: 1, vote: vote(), last: log(), leadership_transfer: true }
            .encode_to_vec(),
        v1::TransferLeaderRequest { from: vote(), to: 1, last: log() }.encode_to_vec(),
    ]
}

/// A stream of assignment messages. The first two have no values, because a value would have to be
/// sealed with the right key.
fn assignment(dispatch: &[(String, Vec<u8>)]) -> Vec<u8> {
    let part = v1::AssignmentPart::decode(&*with_kind(dispatch, "part")[0]).expect("a part");
    let mut first = v1::AssignmentPart {
        applies_to: None,
        removed_tasks: Vec::new(),
        values: Vec::new(),
        changed_grants: Vec::new(),
        more: false,
        enc: vec![9; 32].into(),
        ..part.clone()
    };
    first.tasks.iter_mut().for_each(|task| task.grants.clear());
    let second = v1::AssignmentPart {
        applies_to: first.results_in,
        results_in: Some(v1::RevisionRef { incarnation: 1, index: 8 }),
        enc: Vec::new().into(),
        removed_tasks: vec!["t".repeat(25)],
        tasks: Vec::new(),
        ..first.clone()
    };
    join_all(&[first.encode_to_vec(), second.encode_to_vec(), part.encode_to_vec()])
}

/// Changes that easily confuse a database. They concern the flags in the header, the choice between
/// the last two commits, counts and pages. They also concern the file `store.mark`.
fn store_changes() -> Vec<Vec<u8>> {
    let write = |at: u32, new: &[u8]| [&[0], &at.to_le_bytes()[..], new].concat();
    let copy = |from: u32, to: u32, len: u16| {
        [&[1], &to.to_le_bytes()[..], &from.to_le_bytes(), &len.to_le_bytes()].concat()
    };
    vec![
        join_all(&[write(9, &[7])]),
        join_all(&[write(9, &[4])]),
        join_all(&[write(9, &[6]), copy(192, 64, 128), write(64, &[0xff])]),
        join_all(&[write(12, &[0xff; 20])]),
        join_all(&[copy(4096, 8192, 4096), write(5000, &[0; 64])]),
        join_all(&[write(565_248, &[0; 48])]),
    ]
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut files: Vec<_> = entries.map(|entry| entry.expect("it can be read").path()).collect();
    files.sort();
    files
}

/// G27: no file of the corpus may cause a panic.
#[test]
fn no_corpus_file_panics_its_decoder() {
    let mutations = if std::env::var_os("KEYHOLE_SOAK").is_some() { 40 } else { 5 };
    let mut bytes = 0;
    for (name, decoder) in ALL {
        let dir = corpus().join(name);
        if std::env::var("KEYHOLE_GOLDEN").is_ok_and(|word| word == "write") {
            fs::create_dir_all(&dir).expect("the repository is ours");
            for (file, seed) in named_seeds(name) {
                fs::write(dir.join(file), seed).expect("it is ours");
            }
        }
        let files = files(&dir);
        for seed in named_seeds(name).into_keys() {
            assert!(dir.join(&seed).exists(), "{name} lacks {seed}");
        }
        for file in files {
            let input = fs::read(&file).expect("it can be read");
            bytes += input.len() as u64;
            println!("{}", file.display());
            decoder(&input);
            // Also try what a fuzzer tries first: a shorter input, and an input with one flipped
            // bit.
            for at in (0..input.len()).step_by(input.len() / mutations + 1) {
                decoder(&input[..at]);
                let mut flipped = input.clone();
                flipped[at] ^= 1 << (at % 8);
                decoder(&flipped);
            }
        }
    }
    assert!(bytes < MAX_CORPUS_BYTES, "the corpus has {bytes} bytes");
}

/// The functions must accept their seeds. The fuzzer learns nothing from a seed that is refused at
/// once.
#[test]
fn decoders_accept_their_seeds() {
    let commands = named_seeds("command");
    for piece in commands.values().flat_map(|seed| pieces(seed)) {
        let command = v1::Envelope::decode(piece).map(keyhole_manager::codec::decode_envelope);
        let row = keyhole_manager::codec::row_from_bytes(piece);
        assert!(command.is_ok_and(|command| command.is_ok()) || row.is_ok());
    }
    let accepted = seeds("peer").into_iter().filter(|seed| {
        use keyhole_manager::raft::decoders as all;
        [all::log_entry, all::vote, all::applied, all::append, all::ballot, all::transfer]
            .iter()
            .any(|decoder| decoder(seed).is_ok())
    });
    assert_eq!(accepted.count(), seeds("peer").len());
    let text = seeds("text");
    let token = std::str::from_utf8(&text[0]).expect("text");
    JoinToken::parse(token).expect("a token");
}

/// Every function must have a fuzz target and a corpus with its name. There must be no other
/// targets or corpora.
#[test]
fn targets_corpora_and_functions_are_the_same() {
    let stem = |path: &PathBuf| path.file_stem().expect("a name").to_string_lossy().into_owned();
    let functions: BTreeSet<String> = ALL.iter().map(|(name, _)| (*name).to_owned()).collect();
    let stems_in = |dir: &str| files(&repository().join(dir)).iter().map(stem).collect();
    let targets: BTreeSet<String> = stems_in("fuzz/fuzz_targets");
    let corpora: BTreeSet<String> = stems_in("fuzz/corpus");
    assert_eq!((&targets, &corpora), (&functions, &functions));
    let manifest = read("fuzz/Cargo.toml");
    for name in &functions {
        assert!(manifest.contains(&format!("name = \"{name}\"")), "{name} is no target");
        let target = read(&format!("fuzz/fuzz_targets/{name}.rs"));
        assert!(target.contains(&format!("call(\"{name}\"")), "{name} calls another one");
    }
    call("text", b"");
}
