//! Generates passwords, hashes them for each server, and formats logins.

use std::fmt::Write as _;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use hmac::{Hmac, KeyInit, Mac};
use keyhole_secmem::SecretBytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::failure::Failure;
use super::settings::{Address, Settings};

/// The characters that are percent-encoded in a URL.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// PBKDF2 rounds, as in PostgreSQL itself. A random password needs no more.
const ROUNDS: u32 = 4096;

/// A random password of 32 letters, digits, `-` and `_`, so it needs no quotes anywhere.
pub(super) struct Password(Zeroizing<String>);

impl Password {
    /// Generates a password with about 190 bits of entropy. It has at least two characters of each
    /// class, because password policies require one or two.
    pub(super) fn random() -> Result<Self, Failure> {
        let classes: [fn(&u8) -> bool; 4] =
            [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit, |byte| {
                b"-_".contains(byte)
            }];
        loop {
            let mut bytes = Zeroizing::new([0; 24]);
            getrandom::fill(&mut *bytes).map_err(|error| {
                Failure::new(format!("cannot get random bytes from the kernel: {error}"))
            })?;
            let text = Zeroizing::new(URL_SAFE_NO_PAD.encode(*bytes));
            if classes.iter().all(|class| text.bytes().filter(class).count() >= 2)
                && !text.starts_with('-')
            {
                return Ok(Self(text));
            }
        }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// PostgreSQL's verifier (SCRAM-SHA-256, RFC 5803). A plaintext password would end up in the
    /// server's log.
    pub(super) fn scram(&self) -> Result<String, Failure> {
        let mut salt = [0; 16];
        getrandom::fill(&mut salt).map_err(|error| {
            Failure::new(format!("cannot get random bytes from the kernel: {error}"))
        })?;
        Ok(self.scram_with_salt(&salt))
    }

    fn scram_with_salt(&self, salt: &[u8]) -> String {
        let mut salted = Zeroizing::new([0; 32]);
        pbkdf2::pbkdf2_hmac::<Sha256>(self.0.as_bytes(), salt, ROUNDS, &mut *salted);
        let client = Zeroizing::new(hmac_sha256(&salted, b"Client Key"));
        let server = hmac_sha256(&salted, b"Server Key");
        let stored = Sha256::digest(*client);
        let [salt, stored, server] = [salt, &stored, &server].map(|bytes| STANDARD.encode(bytes));
        format!("SCRAM-SHA-256${ROUNDS}:{salt}${stored}:{server}")
    }

    /// MariaDB's `mysql_native_password` hash. SHA-1 is weak for passwords that people choose, but
    /// cannot be reversed for 192 random bits.
    pub(super) fn native(&self) -> String {
        let once = digest(&SHA1_FOR_LEGACY_USE_ONLY, self.0.as_bytes());
        let twice = digest(&SHA1_FOR_LEGACY_USE_ONLY, once.as_ref());
        format!("*{}", hex(twice.as_ref()).to_ascii_uppercase())
    }

    /// The public key for MariaDB's `ed25519` plugin. The plugin uses the password as the seed, and
    /// our passwords have exactly a seed's length.
    pub(super) fn ed25519(&self) -> Result<String, Failure> {
        let pair = Ed25519KeyPair::from_seed_unchecked(self.0.as_bytes())
            .map_err(|_| Failure::new("cannot derive a key from the password"))?;
        Ok(STANDARD_NO_PAD.encode(pair.public_key()))
    }

    /// The hash that Redis stores.
    pub(super) fn sha256(&self) -> String {
        hex(&Sha256::digest(self.0.as_bytes()))
    }
}

fn hmac_sha256(key: &[u8; 32], text: &[u8]) -> [u8; 32] {
    #[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts any key length");
    mac.update(text);
    mac.finalize().into_bytes().into()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

pub(super) struct Login {
    pub(super) user: String,
    pub(super) password: Zeroizing<String>,
}

fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, URL_ESCAPED).to_string()
}

fn url_authority(address: &Address) -> String {
    let host = if address.host.contains(':') {
        format!("[{}]", address.host)
    } else {
        url_encode(&address.host)
    };
    match address.port {
        Some(port) => format!("{host}:{port}"),
        None => host,
    }
}

impl Login {
    pub(super) fn new(role: &str, password: &Password) -> Self {
        Self { user: role.to_owned(), password: password.0.clone() }
    }

    pub(super) fn into_password(self) -> Password {
        Password(self.password)
    }

    /// The login as `SCHEME://USER:PASSWORD@HOST:PORT/DBNAME?QUERY`. The path of a socket is encoded, as libpq
    /// reads it. The query of the settings follows `pairs`.
    pub(super) fn url(
        &self,
        scheme: &str,
        hosts: &[Address],
        settings: &Settings,
        pairs: &[(&str, &str)],
    ) -> String {
        let hosts = hosts.iter().map(url_authority).collect::<Vec<_>>().join(",");
        let dbname = settings.dbname.as_deref().map(url_encode).unwrap_or_default();
        let pairs: Vec<_> = pairs
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .chain(settings.query.clone())
            .collect();
        let query = if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) };
        let password = Zeroizing::new(url_encode(&self.password));
        format!("{scheme}://{}:{}@{hosts}/{dbname}{query}", url_encode(&self.user), *password)
    }

    /// The login as a JSON object. Host and port are those of the first server.
    pub(super) fn json(&self, settings: &Settings, default_port: u16, url: &[u8]) -> Vec<u8> {
        let Address { host, port } = &settings.hosts[0];
        let object = serde_json::json!({
            "user": self.user,
            "password": *self.password,
            "host": host,
            "port": port.unwrap_or(default_port),
            "dbname": settings.dbname,
            "url": String::from_utf8_lossy(url),
        });
        object.to_string().into_bytes()
    }

    /// Reads the login of a URL, and returns it with what follows the `@`.
    pub(super) fn from_url(url: &str) -> Option<(Self, &str)> {
        let decoded = |text: &str| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let (_, rest) = url.trim().split_once("://")?;
        let (login, location) = rest.rsplit_once('@')?;
        let (user, password) = login.split_once(':')?;
        Some((
            Self { user: decoded(user)?, password: Zeroizing::new(decoded(password)?) },
            location,
        ))
    }

    /// Parses a secret's value in any of the formats that the sources write.
    pub(super) fn from_value(value: &SecretBytes) -> Result<Self, Failure> {
        let text = std::str::from_utf8(value.as_slice()).unwrap_or_default();
        Self::from_json(text)
            .or_else(|| Self::from_option_file(text))
            .or_else(|| Some(Self::from_url(text)?.0))
            .ok_or_else(|| Failure::new("the value has no user and password"))
    }

    fn from_option_file(text: &str) -> Option<Self> {
        let line = |key: &str| {
            text.lines().find_map(|line| Some(line.strip_prefix(key)?.trim_matches('"').to_owned()))
        };
        Some(Self { user: line("user=")?, password: Zeroizing::new(line("password=")?) })
    }

    fn from_json(text: &str) -> Option<Self> {
        let object: serde_json::Value = serde_json::from_str(text).ok()?;
        let field = |key: &str| Some(object.get(key)?.as_str()?.to_owned());
        Some(Self { user: field("user")?, password: Zeroizing::new(field("password")?) })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pencil() -> Password {
        Password(Zeroizing::new("pencil".to_owned()))
    }

    #[test]
    fn hashes_match_those_of_the_servers() {
        // The keys of the example in RFC 7677, section 3, with its salt.
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        assert_eq!(
            pencil().scram_with_salt(&salt),
            "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
             wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="
        );
        // SELECT PASSWORD('pencil') in MariaDB
        assert_eq!(pencil().native(), "*7614BE58636C810A9D8970A50B3B2A78450413E4");
        assert_eq!(
            pencil().sha256(),
            "13809668fb436386706f67dcb052ed584a04ba16a8c02a17d66d34c30fceda21"
        );
    }

    #[test]
    fn passwords_are_long_and_different_and_have_each_kind_of_character() {
        let all: std::collections::BTreeSet<String> =
            (0..200).map(|_| Password::random().unwrap().as_str().to_owned()).collect();
        assert_eq!(all.len(), 200);
        for password in all {
            assert_eq!(password.len(), 32);
            assert!(
                password.contains(['-', '_']) && password.contains(char::is_numeric),
                "{password}"
            );
        }
    }

    #[test]
    fn url_round_trips() {
        for (more, url) in [
            (
                json!({"host": "db.example:5433", "dbname": "shop"}),
                "x://shop_a:p%40%2F@db.example:5433/shop?a=b",
            ),
            (json!({"host": "/run/pg", "query": "c=d"}), "x://shop_a:p%40%2F@%2Frun%2Fpg/?a=b&c=d"),
            (json!({"hosts": ["::1", "b"], "port": 1}), "x://shop_a:p%40%2F@[::1]:1,b:1/?a=b"),
        ] {
            let mut settings = json!({"name": "db", "roles": ["a", "b"], "admin": "/x"})
                .as_object()
                .unwrap()
                .clone();
            settings.extend(more.as_object().unwrap().clone());
            let settings = Settings::read(settings).unwrap();
            let login = Login { user: "shop_a".into(), password: Zeroizing::new("p@/".into()) };
            assert_eq!(login.url("x", &settings.hosts, &settings, &[("a", "b")]), url);
            let (read, _) = Login::from_url(url).unwrap();
            assert_eq!((read.user.as_str(), read.password.as_str()), ("shop_a", "p@/"));
        }
        for wrong in ["", "x://h/", "x://a@h/"] {
            assert!(Login::from_url(wrong).is_none(), "{wrong}");
        }
    }
}
