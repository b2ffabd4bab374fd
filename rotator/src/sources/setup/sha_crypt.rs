//! SHA-256 crypt, which MySQL's `caching_sha2_password` stores.
//!
//! Libraries cut the salt at 16 bytes, as the specification says, but MySQL uses 20.

use sha2::{Digest, Sha256};

const ROUNDS: usize = 5000;
const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The 43 characters that follow the salt.
pub(super) fn hash(password: &[u8], salt: &[u8]) -> String {
    let alternate = digest(&[password, salt, password]);
    let filler = stretched(alternate, password.len());
    let mut parts = vec![password, salt, &filler];
    let mut bits = password.len();
    while bits > 0 {
        parts.push(if bits & 1 == 1 { &alternate } else { password });
        bits >>= 1;
    }
    let mut state = digest(&parts);
    let password = stretched(digest(&vec![password; password.len()]), password.len());
    let salt = stretched(digest(&vec![salt; 16 + usize::from(state[0])]), salt.len());
    for round in 0..ROUNDS {
        state = digest(&[
            if round % 2 == 1 { &password } else { &state },
            if round % 3 == 0 { &[] } else { &salt },
            if round % 7 == 0 { &[] } else { &password },
            if round % 2 == 1 { &state } else { &password },
        ]);
    }
    encode(state)
}

fn digest(parts: &[&[u8]]) -> [u8; 32] {
    parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize().into()
}

fn stretched(digest: [u8; 32], length: usize) -> Vec<u8> {
    digest.into_iter().cycle().take(length).collect()
}

/// The bytes are taken in the order 0 10 20, 21 1 11, 12 22 2, and so on.
fn encode(state: [u8; 32]) -> String {
    let triples = (0..10).map(|group| [0, 10, 20].map(|offset| state[(21 * group + offset) % 30]));
    let letters = triples.chain([[0, state[31], state[30]]]).flat_map(|[high, middle, low]| {
        let word = u32::from_be_bytes([0, high, middle, low]);
        [0, 6, 12, 18].map(|shift| char::from(ALPHABET[(word >> shift) as usize % 64]))
    });
    letters.take(43).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_hash_is_that_of_openssl_passwd_5() {
        let hash = super::hash(b"a password that has more than 32 bytes", b"saltsaltsaltsalt");
        assert_eq!(hash, "ckGlsIjAuZsvj9BpKFte30ZfjJGjrLSzFne4Ait8lF1");
    }
}
