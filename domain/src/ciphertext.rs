//! Recognises what the tools that encrypt files in a repository leave there until they are unlocked.

/// The tool whose ciphertext `value` is: a whole file, or a single value of a `.env` file.
pub fn encrypting_tool(value: &[u8]) -> Option<&'static str> {
    let has_line = |start: &[u8]| {
        value.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_start().starts_with(start))
    };
    if value.starts_with(b"\0GITCRYPT") {
        Some("git-crypt")
    } else if is_dotenvx_value(value)
        || (has_line(b"DOTENV_PUBLIC_KEY") && has_dotenvx_value(value))
    {
        Some("dotenvx")
    } else if value.starts_with(b"ENC[AES256_GCM,") {
        Some("SOPS")
    } else if value.starts_with(b"$ANSIBLE_VAULT;") {
        Some("Ansible Vault")
    } else {
        None
    }
}

/// The Base64 of a public key, a nonce and a tag is longer than any password that begins like this.
fn is_dotenvx_value(value: &[u8]) -> bool {
    const MIN_BASE64_LEN: usize = 80;
    let Some(rest) = value.strip_prefix(b"encrypted:") else { return false };
    let is_base64 = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
    rest.iter().take_while(is_base64).count() >= MIN_BASE64_LEN
}

/// `dotenvx decrypt` leaves the public key in the file, so that alone proves nothing.
fn has_dotenvx_value(file: &[u8]) -> bool {
    file.split(|byte| *byte == b'\n').any(|line| {
        let value = line.splitn(2, |byte| *byte == b'=').nth(1).unwrap_or_default();
        is_dotenvx_value(value.trim_prefix(b"\"").trim_prefix(b"'"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ciphertext_is_recognised() {
        let sealed = format!("encrypted:B{}=", "a+/9".repeat(33));
        let header = "#/---[DOTENV_PUBLIC_KEY]---/\r\nDOTENV_PUBLIC_KEY_CI=\"03\"\r\n";
        for (value, tool) in [
            ("\0GITCRYPT\0abc".to_owned(), Some("git-crypt")),
            (sealed.clone(), Some("dotenvx")),
            (format!("{header}PW=\"{sealed}\"\r\n"), Some("dotenvx")),
            (format!("{header}PW={sealed}"), Some("dotenvx")),
            ("$ANSIBLE_VAULT;1.1;AES256\n00".to_owned(), Some("Ansible Vault")),
            (format!("{header}PW=\"decrypted\"\r\n"), None),
            ("encrypted:true".to_owned(), None),
            (String::new(), None),
        ] {
            assert_eq!(encrypting_tool(value.as_bytes()), tool, "{value}");
        }
    }
}
