//! Known-answer tests. `tests/tests/values/quoting.rs` passes the output to real parsers.

use proptest::prelude::*;

use super::*;

/// The result and the number of warnings, or the fault.
fn render_with(template: &str, value: impl AsRef<[u8]>) -> Result<(String, usize), String> {
    let template = ParsedTemplate::parse(template.as_bytes()).unwrap();
    match render_template(&template, |_| SecretBytes::concat(&[value.as_ref()])) {
        Ok(output) => {
            Ok((String::from_utf8_lossy(output.value.as_slice()).into(), output.newlines.len()))
        }
        Err(TemplateRenderError::Value(_, fault)) => Err(fault.to_string()),
        Err(other) => panic!("{other:?}"),
    }
}

fn pipe(functions: &str, value: impl AsRef<[u8]>) -> Result<String, String> {
    render_with(&format!("{{{{ secret `s` | {functions} }}}}"), value).map(|(text, _)| text)
}

#[test]
fn each_function_produces_its_format() {
    let object = "\u{feff} {\"a.b\": 1.10, \"a\": {\"b\": 12345678901234567890123}, \"t\": \"\\ud83d\\ude00\\/\"}\r\n";
    for (functions, value, expected) in [
        ("field `a.b`", object, "1.10"),
        ("field `a` | field `b`", object, "12345678901234567890123"),
        ("field `t`", object, "😀/"),
        ("trim | base64", " abcd\r\n", "YWJjZA=="),
        ("url", "a b+ä~", "a%20b%2B%C3%A4~"),
        ("json", "&\"\\\n\t\x7fä", r#""&\"\\\n\u0009\u007Fä""#),
        ("sh", "it's", r"'it'\''s'"),
        ("dotenv", r"$a\b #", r"'$a\b #'"),
        ("base64decode", "Pz8_Pj\r\n4+YQ=\n=\n", "???>>>a"),
        ("properties", " a=\\\n😀", r"\ a\=\\\u000A\uD83D\uDE00"),
        ("env", r#"{"B": "it\u0027s", "A": 1, "C": null}"#, "A='1'\nB='it'\\''s'"),
        ("pgpass", r"a:b\c", r"a\:b\\c"),
    ] {
        assert_eq!(pipe(functions, value).as_deref(), Ok(expected), "{functions}");
    }
}

#[test]
fn errors_do_not_leak_the_value() {
    for (functions, value, expected) in [
        ("field `a`", &b"\"hunter2\""[..], "not a JSON object"),
        ("field `a`", b"{\"a\": hunter2}", "not a JSON object"),
        ("field `a`", b"{\"a\": null, \"b\": \"hunter2\"}", "no field \"a\""),
        ("field `a`", b"{\"a\": \"hunter2\\ud83d\"}", "invalid Unicode escape"),
        ("json", b"hunter2\xff", "not UTF-8"),
        ("sh", b"hunter2\0", "NUL"),
        ("dotenv", b"hunter2'", "inconsistently"),
        ("base64decode", b"hunter2!", "not Base64"),
        ("base64decode", b"YQ==YQ==", "not Base64"),
        ("env", br#"{"a;hunter2": 1}"#, "not a valid variable name"),
        ("env", br#"{"a": "hunter2\u0000"}"#, "NUL"),
        ("pgpass", b"hunter2\n", "line break"),
        ("url", &[b' '; 200_000], "512,000"),
    ] {
        let fault = pipe(functions, value).unwrap_err();
        assert!(fault.contains(expected) && !fault.contains("hunter2"), "{functions}: {fault}");
    }
    assert!(render_with("{{ secret `s` }}", [0; 512_000]).is_ok());
    assert!(render_with("{{ secret `s` }}\n", [0; 512_000]).is_err());
}

#[test]
fn only_a_newline_that_ends_up_inside_a_line_gets_a_warning() {
    for (template, value, warnings) in [
        ("a:{{ secret `s` }}@b", "pw\n", 1),
        ("{{ secret `s` | url }}", "pw\n", 1),
        ("a:{{ secret `s` | trim | url }}@b", "pw\n", 0),
        ("a\n{{ secret `s` }}\nb", "pw\n", 0),
        ("{{ secret `s` }}{{ secret `s` | json }}", "-----BEGIN\n-----END\n", 0),
    ] {
        assert_eq!(render_with(template, value).unwrap().1, warnings, "{template}");
    }
}

proptest! {
    #[test]
    fn base64decode_reverses_base64(bytes in prop::collection::vec(any::<u8>(), 1..40)) {
        prop_assert_eq!(pipe("base64 | base64decode | url", &bytes), pipe("url", &bytes));
    }

    #[test]
    fn fields_and_json_agree_with_the_library(text: String, control in "[\0-\u{a0}]*") {
        let text = text + &control;
        prop_assert_eq!(&pipe("field `a`", serde_json::json!({"a": text}).to_string()).unwrap(), &text);
        prop_assert_eq!(serde_json::from_str::<String>(&pipe("json", &text).unwrap()).unwrap(), text);
    }
}
