//! Removes keys and tokens from messages. Somebody may type a key in place of a file name, and
//! messages end up in logs.

/// The beginnings of keys and tokens. Letters and digits follow them.
const PREFIXES: [&str; 5] = ["AGE-SECRET-KEY-", "KHKEY-1-", "KH-KEK-1-", "KH-1-", "-----BEGIN "];
/// A prefix counts as the beginning of a key only if at least this many characters follow. A
/// shorter text only names the format, as in "a token begins with KH-1-".
const MIN_KEY_CHARS: usize = 12;

/// Replaces all keys and join tokens in `text`.
pub(crate) fn redact_keys(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((at, length)) = first_key(rest) {
        redacted.push_str(&rest[..at]);
        redacted.push_str("[a key, not shown]");
        rest = &rest[at + length..];
    }
    redacted + rest
}

/// The position of the first key, and its length in bytes.
fn first_key(text: &str) -> Option<(usize, usize)> {
    let found = PREFIXES.iter().flat_map(|prefix| {
        text.match_indices(prefix).filter_map(|(at, _)| Some((at, length(&text[at..], prefix)?)))
    });
    found.min()
}

fn length(text: &str, prefix: &str) -> Option<usize> {
    if prefix == "-----BEGIN " {
        // The key ends with the END line. If that line is missing, the key may continue to the end
        // of the text.
        let body = text.find("-----END ");
        let end = body.and_then(|at| Some(at + 9 + text[at + 9..].find("-----")? + 5));
        let end = end.unwrap_or(text.len());
        // A BEGIN line without content is not a key. For example, a message may say that such a
        // line is missing.
        let header = 11 + text[11..].find("-----").map_or(0, |at| at + 5);
        let content =
            text[header.min(end)..end].chars().filter(char::is_ascii_alphanumeric).count();
        return (content >= MIN_KEY_CHARS).then_some(end);
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '-').unwrap_or(text.len());
    (end - prefix.len() >= MIN_KEY_CHARS).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_redacted_but_bare_prefixes_are_not() {
        let token = format!("KH-1-{}-{}", "a1".repeat(25), "b2".repeat(12));
        let pem = "-----BEGIN PRIVATE KEY----- MIIEvQIBADANBgkqhkiG9w0B -----END PRIVATE KEY-----";
        for secret in
            [&token, "AGE-SECRET-KEY-1QQPZRYT9X8GF2TVDW0", "KHKEY-1-0123456789abcdef", pem]
        {
            let redacted =
                redact_keys(&format!("cannot read {secret}: no such file; see {secret}"));
            assert_eq!(
                redacted,
                "cannot read [a key, not shown]: no such file; see [a key, not shown]"
            );
        }
        assert_eq!(redact_keys(&pem[..50]), "[a key, not shown]", "it was cut off");
        for words in [
            "not a join token: it must begin with KH-1-; get the token with 'keyhole cluster join-token -q'",
            "it has lines that begin with AGE-SECRET-KEY-1",
            "a section that begins with the line -----BEGIN PRIVATE KEY-----",
            "2 PEM blocks ('-----BEGIN'); give a file that has only the CA's certificate",
            "",
        ] {
            assert_eq!(redact_keys(words), words);
        }
    }
}
