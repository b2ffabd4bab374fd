//! Quotes text for the commands that Keyhole suggests.

/// Quotes a text, if a shell would not read it as one word.
pub fn shell_quote(text: &str) -> String {
    if text.chars().all(|letter| letter.is_ascii_alphanumeric() || "@_-.,=/:".contains(letter)) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
