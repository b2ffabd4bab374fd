//! The parsers that managers, nodes and the CLI share. They read certificates, seals, keys, and
//! user input.

use std::fmt::{Debug, Display};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::str::FromStr;
use std::sync::LazyLock;

use keyhole_domain::{
    ClusterId, Constraint, FileMode, GrantSpec, SecretId, SecretName, Target, ValueKey, Version,
};
use keyhole_manager::certificate_expiry;
use keyhole_manager::keys::Kek;
use keyhole_manager::seal::is_authentic;
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_state::SealedValue;
use keyhole_wire::seal::{Aad, Protocol, ReceiverKeyPair, ReceiverPublicKey, SealInfo};
use keyhole_wire::tls::certificate::csr_public_key;
use keyhole_wire::tls::{Identity, LiveTls, PeerIdentity, key_id};
use keyhole_wire::token::JoinToken;
use keyhole_wire::unlock_key::{parse_unlock_key, unlock_key_text};
use tempfile::TempDir;

use crate::pieces;

/// Reads the input as a certificate, as a certificate request, as a secret with certificates, and as
/// a chain with its key.
pub(crate) fn certificate(bytes: &[u8]) {
    let _ = PeerIdentity::from_der(bytes, 1_800_000_000);
    let _ = (csr_public_key(bytes), key_id(bytes));
    let _ = LiveTls::new(None, vec![bytes.to_vec()]);
    let _ = certificate_expiry(bytes);
    let mut chain: Vec<_> = pieces(bytes).map(<[u8]>::to_vec).collect();
    if let Some(mut key) = chain.pop() {
        let key = SecretBytes::copy_and_wipe(&mut key).expect("there is memory");
        let _ = Identity::new(chain, key);
    }
}

/// Reads the input as an HPKE seal, as a stored value and as a wrapped key. None of them may open,
/// because the input was not made with the right key.
pub(crate) fn seal(bytes: &[u8]) {
    let key = || Key32::from_bytes(&mut [7; 32]).expect("there is memory");
    let cluster = ClusterId::from_entropy([1; 16]);
    let mut parts = pieces(bytes);
    let enc = parts.next().unwrap_or_default();
    let ciphertext = parts.next().unwrap_or_default();
    let info = SealInfo::new(Protocol::CliToManager, &cluster, "operator", "m");
    let pair = ReceiverKeyPair::from_secret(key());
    assert!(
        pair.open_one(enc, &info, &Aad::new().text("x"), ciphertext).is_err(),
        "a forged seal opens"
    );
    let _ = ReceiverPublicKey::try_from(enc);
    let value_key = ValueKey { secret: SecretId::from_entropy([2; 16]), version: Version::FIRST };
    let sealed =
        SealedValue { epoch: 1, salt: [3; 32], ciphertext: ciphertext.to_vec(), expires_at: None };
    assert!(!is_authentic(&key(), &cluster, value_key, &sealed), "a forged value opens");
    let kek = Kek::from_key(key(), "the fuzzer's");
    assert!(kek.unwrap(bytes, STORE).is_err(), "a forged key opens");
}

/// The identity of the store that the wrapped key belongs to.
const STORE: &[u8] = b"the fuzzer's";

/// The directory for the file of a manager's key.
static DIR: LazyLock<TempDir> =
    LazyLock::new(|| tempfile::tempdir_in("/dev/shm").expect("a tmpfs"));

/// Reads the input as the file of a manager's key, and as an unlock key that a person typed.
pub(crate) fn key(bytes: &[u8]) {
    let file = DIR.path().join("kek");
    fs::write(&file, bytes).expect("the folder is ours");
    fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("it is ours");
    if let Ok(kek) = Kek::open(&file) {
        let dek = Key32::generate().expect("there is memory");
        let wrapped = kek.wrap(&dek, STORE).expect("there is memory");
        assert!(kek.unwrap(&wrapped, STORE).is_ok_and(|key| key == dek));
    }
    if let Ok(key) = parse_unlock_key(bytes) {
        let shown = unlock_key_text(&key).expect("there is memory");
        assert_eq!(shown.as_slice(), keyhole_domain::strip_bom(bytes).trim_ascii());
    }
}

/// Reads the input as each kind of text that people write. These are join tokens, names, targets,
/// modes, versions, ids, grants and constraints.
pub(crate) fn text(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(token) = JoinToken::parse(text) {
        let shown = token.reveal();
        let reparsed = JoinToken::parse(&shown).expect("what is shown is a token");
        assert!(reparsed.verify(&token.hash()), "another token is shown");
    }
    assert_round_trips::<SecretName>(text);
    assert_round_trips::<Target>(text);
    assert_round_trips::<FileMode>(text);
    assert_round_trips::<Version>(text);
    assert_round_trips::<SecretId>(text);
    assert_round_trips::<Constraint>(text);
    let _ = GrantSpec::from_str(text);
}

fn assert_round_trips<T: FromStr<Err: Debug> + Display + PartialEq + Debug>(text: &str) {
    if let Ok(parsed) = text.parse::<T>() {
        assert_eq!(parsed.to_string().parse::<T>().as_ref().ok(), Some(&parsed), "{text:?}");
    }
}
