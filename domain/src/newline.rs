//! Finds the newline that `echo` or an editor has added to a password.

/// Whether the value is one line of text and a newline, as `echo` prints it. JSON objects and arrays
/// do not count, because their parsers ignore the newline.
pub fn has_stray_newline(value: &[u8]) -> bool {
    let Some(line) = value.strip_suffix(b"\n") else { return false };
    let line = line.trim_suffix(b"\r");
    // Parsing would copy parts of the value out of locked memory.
    let looks_like_json = matches!(line.trim_ascii(), [b'{', .., b'}'] | [b'[', .., b']']);
    !looks_like_json && str::from_utf8(line).is_ok_and(|text| !text.contains(char::is_control))
}
