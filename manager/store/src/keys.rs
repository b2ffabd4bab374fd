//! The key-encryption key (KEK): its file, and how it encrypts (*wraps*) the key of a manager's
//! store.
//!
//! Invariant: keys are kept in locked memory, and short-lived copies are wiped. On the disk, only
//! the key file has a key that is not encrypted.
use keyhole_domain::decode_text;
use keyhole_secmem::{Key32, SecretBytes};
use keyhole_wire::seal::{Cipher, NONCE_LEN, TAG_LEN};
use nix::unistd::User;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

const PREFIX: &str = "KH-KEK-1-";
const HEX_DIGITS: usize = 64;
const WRAP_FORMAT: u8 = 1;

/// The user of the packaged manager, and the name of its unit.
pub const USER: &str = "keyhole-manager";

/// Why a key could not be generated, read or used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot {doing} the key file {file}: {source}")]
    Io { doing: &'static str, file: String, source: io::Error },
    #[error(
        "the key file {file} has mode {mode:04o} and owner {uid}; it must belong to root or to this user and be \
         readable by its owner only (chmod 600)"
    )]
    Exposed { file: String, mode: u32, uid: u32 },
    #[error(
        "{file} is not a key file: it must hold {PREFIX} and {HEX_DIGITS} hexadecimal digits, in UTF-8"
    )]
    Malformed { file: String },
    #[error("the wrapped key cannot be decrypted")]
    Wrong,
    #[error("cannot lock memory for a key: {reason}")]
    Lock { reason: String },
}

/// The key-encryption key, which wraps the key of a store.
#[derive(Debug, Clone)]
pub struct Kek {
    key: Arc<Key32>,
    name: String,
}

impl Kek {
    /// Generates a new key and writes it to `file`, which must not exist.
    pub fn create(file: &Path) -> Result<Self, KeyError> {
        let key = Key32::generate().map_err(lock_error)?;
        let name = file.display().to_string();
        let text = key_text(&key);
        write_private(file, &text).map_err(|source| KeyError::Io {
            doing: "create",
            file: name.clone(),
            source,
        })?;
        Ok(Self { key: Arc::new(key), name })
    }

    /// Reads the key from `file`. Fails if other users have access to the file. Also fails if its
    /// owner is neither root, nor the user of this process, nor [`USER`].
    pub fn open(file: &Path) -> Result<Self, KeyError> {
        let name = file.display().to_string();
        let io = |source| KeyError::Io { doing: "open", file: name.clone(), source };
        let handle = File::open(file).map_err(io)?;
        let meta = handle.metadata().map_err(io)?;
        let mode = meta.mode() & 0o7777;
        let uid = meta.uid();
        if mode & 0o077 != 0 || !is_trusted_owner(uid) {
            return Err(KeyError::Exposed { file: name, mode, uid });
        }
        let malformed = || KeyError::Malformed { file: name.clone() };
        let text = SecretBytes::read_from(handle.as_fd(), 1024).map_err(|_| malformed())?;
        let mut bytes = parse_key(text.as_slice()).ok_or_else(malformed)?;
        let key = Key32::from_bytes(&mut bytes).map_err(lock_error)?;
        Ok(Self { key: Arc::new(key), name })
    }

    /// [`Self::open`] if the file exists, else [`Self::create`].
    pub fn open_or_create(file: &Path) -> Result<Self, KeyError> {
        if file.exists() { Self::open(file) } else { Self::create(file) }
    }

    /// Uses a key that is not in a file, such as the unlock key.
    #[must_use]
    pub fn from_key(key: Key32, name: &str) -> Self {
        Self { key: Arc::new(key), name: name.to_owned() }
    }

    /// The key itself, which is the unlock key if the store is locked.
    pub fn key(&self) -> &Key32 {
        &self.key
    }

    /// Where the key came from, for error messages.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Wraps the key of a store. `store` is the store's identity as bytes. The wrapped key opens
    /// only with this key and for the same identity.
    pub fn wrap(&self, dek: &Key32, store: &[u8]) -> Result<Vec<u8>, KeyError> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).map_err(lock_error)?;
        let mut sealed = Zeroizing::new(*dek.expose());
        let tag = self
            .cipher()
            .seal(&nonce, &wrap_aad(store), sealed.as_mut_slice())
            .map_err(|_| KeyError::Wrong)?;
        let mut wrapped = vec![WRAP_FORMAT];
        wrapped.extend_from_slice(&nonce);
        wrapped.extend_from_slice(sealed.as_slice());
        wrapped.extend_from_slice(&tag);
        Ok(wrapped)
    }

    /// Opens a key that [`Self::wrap`] has wrapped.
    pub fn unwrap(&self, wrapped: &[u8], store: &[u8]) -> Result<Key32, KeyError> {
        let rest = wrapped.strip_prefix(&[WRAP_FORMAT]).ok_or(KeyError::Wrong)?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_LEN>().ok_or(KeyError::Wrong)?;
        let (sealed, tag) = rest.split_first_chunk::<32>().ok_or(KeyError::Wrong)?;
        let tag: &[u8; TAG_LEN] = tag.try_into().map_err(|_| KeyError::Wrong)?;
        let mut key = Zeroizing::new(*sealed);
        self.cipher()
            .open(nonce, &wrap_aad(store), key.as_mut_slice(), tag)
            .map_err(|_| KeyError::Wrong)?;
        Key32::from_bytes(&mut key).map_err(lock_error)
    }

    fn cipher(&self) -> Cipher {
        Cipher::new(self.key.expose())
    }
}

fn is_trusted_owner(uid: u32) -> bool {
    uid == 0
        || uid == rustix::process::geteuid().as_raw()
        || matches!(User::from_name(USER), Ok(Some(user)) if user.uid.as_raw() == uid)
}

fn wrap_aad(store: &[u8]) -> Vec<u8> {
    let mut aad = b"keyhole wrapped store key v1".to_vec();
    aad.extend_from_slice(store);
    aad
}

fn key_text(key: &Key32) -> Zeroizing<Vec<u8>> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = Zeroizing::new(Vec::with_capacity(PREFIX.len() + HEX_DIGITS + 1));
    text.extend_from_slice(PREFIX.as_bytes());
    for byte in key.expose() {
        text.push(DIGITS[usize::from(byte >> 4)]);
        text.push(DIGITS[usize::from(byte & 15)]);
    }
    text.push(b'\n');
    text
}

fn parse_key(text: &[u8]) -> Option<Zeroizing<[u8; 32]>> {
    let digits = decode_text(text).ok()?.strip_prefix(PREFIX)?.trim_ascii_end().as_bytes();
    if digits.len() != HEX_DIGITS {
        return None;
    }
    let mut bytes = Zeroizing::new([0; 32]);
    for (byte, &[high, low]) in bytes.iter_mut().zip(digits.as_chunks().0) {
        let [high, low] = [char::from(high).to_digit(16)?, char::from(low).to_digit(16)?];
        *byte = u8::try_from(high << 4 | low).ok()?;
    }
    Some(bytes)
}

/// Writes a complete new file, or none at all.
fn write_private(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut draft = file.as_os_str().to_owned();
    draft.push(".new");
    let draft = Path::new(&draft);
    let _ = fs::remove_file(draft); // left by an interrupted creation
    let mut handle = OpenOptions::new().write(true).create_new(true).mode(0o600).open(draft)?;
    handle.write_all(content)?;
    handle.sync_all()?;
    // Unlike a rename, a hard link never replaces a key that exists already.
    let linked = fs::hard_link(draft, file);
    fs::remove_file(draft)?;
    linked?;
    let dir = file.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

fn lock_error(error: impl std::fmt::Display) -> KeyError {
    KeyError::Lock { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    const STORE: &[u8] = b"one store";

    #[test]
    fn a_key_file_is_private_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kek");
        let made = Kek::open_or_create(&file).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o7777, 0o600);
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.starts_with(PREFIX) && text.len() == PREFIX.len() + HEX_DIGITS + 1);
        let read = Kek::open_or_create(&file).unwrap();
        assert!(made.key == read.key);
        let again = Kek::create(&file).map(|_| ()).unwrap_err();
        assert!(matches!(again, KeyError::Io { .. }), "an existing key is never replaced: {again}");
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no draft is left");
    }

    #[test]
    fn an_exposed_or_malformed_key_file_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kek");
        Kek::create(&file).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        let error = Kek::open(&file).map(|_| ()).unwrap_err();
        assert!(matches!(error, KeyError::Exposed { mode: 0o640, .. }), "{error}");
        for text in ["", "KH-KEK-1-00", "KH-KEK-2-", &format!("{PREFIX}{}", "g".repeat(HEX_DIGITS))]
        {
            fs::write(&file, text).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
            let error = Kek::open(&file).map(|_| ()).unwrap_err();
            assert!(matches!(error, KeyError::Malformed { .. }), "{error}");
            assert!(error.to_string().contains(file.to_str().unwrap()));
        }
    }

    #[test]
    fn a_wrapped_key_opens_with_its_key_for_its_identity_only() {
        let kek = Kek::from_key(Key32::generate().unwrap(), "test");
        let dek = Key32::generate().unwrap();
        let wrapped = kek.wrap(&dek, STORE).unwrap();
        assert!(kek.unwrap(&wrapped, STORE).unwrap() == dek);
        assert!(wrapped != kek.wrap(&dek, STORE).unwrap(), "a fresh nonce each time");
        assert!(matches!(kek.unwrap(&wrapped, b"another store"), Err(KeyError::Wrong)));
        let other = Kek::from_key(Key32::generate().unwrap(), "other");
        assert!(matches!(other.unwrap(&wrapped, STORE), Err(KeyError::Wrong)));
        for bit in 0..wrapped.len() * 8 {
            let mut bad = wrapped.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(kek.unwrap(&bad, STORE).is_err(), "bit {bit}");
        }
        assert!(kek.unwrap(&wrapped[..wrapped.len() - 1], STORE).is_err());
    }
}
