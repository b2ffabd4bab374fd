//! Tests the dialects against each other, and against what the template function `sh` writes.

use super::EnvDialect::{Import, Literal, Rendered, Written};
use super::*;

fn values(text: &str, dialect: EnvDialect) -> Vec<String> {
    let describe = |variable: &EnvVariable<'_>| {
        let value = String::from_utf8(variable.value()).unwrap();
        format!("{} {}={value}", variable.line, variable.name)
    };
    parse(text.as_bytes(), dialect).unwrap().iter().map(describe).collect()
}

fn error(text: impl AsRef<[u8]>, dialect: EnvDialect) -> String {
    let error = parse(text.as_ref(), dialect).err().expect("the file is refused").to_string();
    assert!(!error.contains("hun"), "{error}");
    error
}

#[test]
fn both_commands_read_ordinary_lines_alike() {
    for (raw, value) in [
        (" b=c  # note", "b=c"),
        ("two words", "two words"),
        (r#"{"a":"b", "c": "it's"}"#, r#"{"a":"b", "c": "it's"}"#),
        ("~/.cache:~root", "~/.cache:~root"),
        ("it's # note", "it's"),
        ("x # it's Bob's", "x"),
        (r"C:\dir", r"C:\dir"),
        ("5$", "5$"),
        ("p#ss", "p#ss"),
        ("`x`", "`x`"),
        ("x\u{a0}", "x"),
        ("a?b=1&c=%20", "a?b=1&c=%20"),
        ("", ""),
        (" #it's", ""),
        ("db://${FIRST}@host", "db://1@host"),
        (r"'x $Y # \n'", r"x $Y # \n"),
        (r"'it\'s'", "it's"),
        (r#""1\n2\r\t\"\\\d" # note"#, "1\n2\r\t\"\\\\d"),
        ("\"it's\"#note", "it's"),
    ] {
        let text = format!("# it's\n\nexport FIRST = 1\n a.b-c={raw}\nLAST='x y'");
        let expected = ["3 FIRST=1", &format!("4 a.b-c={value}"), "5 LAST=x y"];
        for dialect in [Written, Rendered, Import] {
            assert_eq!(values(&text, dialect), expected, "{dialect:?}");
            let saved_on_windows = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
            assert_eq!(values(&saved_on_windows, dialect), expected, "{dialect:?}");
        }
    }
}

#[test]
fn only_an_import_changes_line_endings_in_quotes() {
    let text = "A='1\r\n2'\r\nB=\"3\r\n4\"\r\n";
    assert_eq!(values(text, Import), ["1 A=1\n2", "3 B=3\n4"]);
    assert_eq!(values(text, Rendered), ["1 A=1\r\n2", "3 B=3\r\n4"]);
}

/// All sequences of up to four of these pieces.
fn sequences(pieces: &[&str]) -> Vec<String> {
    let mut all = vec![String::new()];
    for _ in 0..4 {
        let longer =
            all.iter().flat_map(|start| pieces.iter().map(move |end| [start, *end].concat()));
        all = longer.chain([String::new()]).collect();
    }
    all
}

#[test]
fn run_reads_what_sh_writes_and_no_value_can_add_a_variable() {
    for value in sequences(&["a", "'", "\"", "\\", "${A}", " #", "#", "\n", "\r", "X="]) {
        let quoted = format!("'{}'", value.replace('\'', r"'\''"));
        for (before, after) in [("", ""), ("", ":'b'"), ("db://app:", ""), ("app:", "@host")] {
            let text = format!("V={before}{quoted}{after}\nW='w' # it's\n");
            match parse(text.as_bytes(), Rendered) {
                Ok(variables) => {
                    let expected = format!("{before}{value}{}", after.replace('\'', ""));
                    let values = Vec::from_iter(variables.iter().map(EnvVariable::value));
                    assert_eq!(values, [expected.as_bytes(), b"w"], "{text}");
                }
                Err(error) => {
                    assert!(!before.is_empty() && value.contains('\n'), "{text}: {error}");
                    assert!(value.contains(['#', '=']), "{text}: {error}");
                }
            }
        }
    }
}

#[test]
fn a_written_file_keeps_the_apostrophes_inside_a_value() {
    for value in
        ["p'w'd", "['a.example','b.example']", "default-src 'self' 'none'", "db://app:'pw'@db"]
    {
        assert_eq!(values(&format!("A={value}\n"), Written), [format!("1 A={value}")]);
    }
    assert_eq!(values("A=it's\nB=Bob's", Written), ["1 A=it's", "2 B=Bob's"]);
    assert_eq!(values(r"A='it'\''s'", Written), ["1 A=it's"]);
    for line in ["A='hun'ter", "A=\"hun\"'ter'", "A=$hun", r"A='hun\' # it's"] {
        let error = error(line, Written);
        assert!(error.starts_with("line 1: ") && !error.contains("template"), "{error}");
    }
}

#[test]
fn a_rendered_file_has_its_quoted_parts_joined() {
    let text = "A='it'\\''s\n$x'\"y z\"\nB=\"a b\"c\nC=it\\'s\nD=x'-----A\nQQ=\n-----'\nA=last";
    assert_eq!(
        values(text, Rendered),
        ["8 A=last", "3 B=a bc", "4 C=it's", "5 D=x-----A\nQQ=\n-----"]
    );
    assert_eq!(values("A=x:'pw'\"?a&b\"", Rendered), ["1 A=x:pw?a&b"]);
    assert_eq!(parse(b"# \xe4\nA=\xe4", Rendered).unwrap()[0].value(), b"\xe4");
}

#[test]
fn run_refuses_an_ambiguous_line_with_its_number() {
    for line in [
        "hunter2",
        "B=$hun",
        "B=${HOME}",
        "B='hun",
        "B='hun'#ter",
        "B='hun' ter",
        "B='\0'",
        "B=default-src 'hun' 'ter'",
        r#"B={"a":"hun's","b":"ter's"}"#,
        "B=hun's\nC=ter's",
        "B=Bearer 'hun #ter'",
        "# x\rB=1",
        "B=1\rC=2",
    ] {
        let error = error(format!("A='1\n2'\n{line}\n"), Rendered);
        assert!(error.starts_with("line 3: ") && !error.contains("--literal"), "{line}: {error}");
    }
}

#[test]
fn literal_keeps_disputed_syntax_as_written() {
    for (raw, literal, is_refused) in [
        ("hun$ter", "hun$ter", true),
        ("\"hun${ter:-x}\"", "hun${ter:-x}", true),
        ("hun$$1", "hun$$1", true),
        (r#""hun\$""#, r"hun\$", true),
        ("=", "=", true),
        ("hun#ter", "hun#ter", false),
        ("`hun`", "`hun`", false),
        ("`hun #ter`", "`hun #ter`", false),
        ("hun\u{a0}", "hun\u{a0}", false),
        (r#""hun\"ter""#, r#"hun\"ter"#, false),
        (r#""hun\\n""#, r"hun\\n", false),
    ] {
        let text = format!("A=1\nB={raw}\n");
        if is_refused {
            let error = error(&text, Import);
            assert!(error.starts_with("line 2: ") && error.contains("--literal"), "{error}");
        } else {
            assert!(parse(text.as_bytes(), Import).unwrap()[1].caveat.is_some(), "{raw}");
        }
        assert_eq!(values(&text, Literal)[1], format!("2 B={literal}"));
    }
}

#[test]
fn literal_keeps_comments_and_escapes_and_warns_of_them() {
    let text = "A=open #sesame\nB=\"ab\\ncd\" # note\nC= #pw \r\n";
    assert_eq!(values(text, Literal), ["1 A=open #sesame", r"2 B=ab\ncd", "3 C=#pw"]);
    let variables = parse(text.as_bytes(), Literal).unwrap();
    assert!(variables.iter().all(|variable| variable.caveat.is_some()));
}

#[test]
fn an_import_needs_one_value_for_each_name() {
    assert_eq!(values("export=\nexport=''", Import), ["2 export="]);
    assert!(
        error("A=1\nA=2", Import).starts_with("line 2: A already has a different value in line 1")
    );
    assert_eq!(values("A=1\nA=2", Literal), ["2 A=2"]);
}

#[test]
fn a_reference_needs_an_earlier_line_and_has_a_limit() {
    let text = "A='$x\\n'\nB=\"${A}\\n${A}\"";
    assert_eq!(values(text, Import)[1], "2 B=$x\\n\n$x\\n");
    assert!(parse(text.as_bytes(), Literal).unwrap()[1].caveat.is_some());
    assert!(error("B=${A}\nA=1", Import).contains("no earlier line"));
    let doubling = (0..64).map(|n| format!("A{}=${{A{n}}}${{A{n}}}\n", n + 1));
    let bomb = format!("A0=x\n{}", doubling.collect::<String>());
    assert!(error(&bomb, Import).contains("more than 4 MiB"));
    assert!(error(&bomb, Rendered).contains("128 KiB"));
}

#[test]
fn an_import_refuses_a_broken_file_with_its_line() {
    for (text, expected) in [
        (&b"A=1\nhunter2"[..], "line 2: this is not NAME=VALUE"),
        (b"A=1\nB: hunter2=", "line 2: this is not NAME=VALUE"),
        (b"A='hunter2\nB=1", "line 1: the quote ' is never closed"),
        (b"A='hun'ter2", "line 1: text follows"),
        (b"A=1\rB=hunter2\r", "line 1: a line ends with CR"),
    ] {
        let error = error(text, Literal);
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_run_refuses_utf16() {
    for text in ["A=hunter2", "# comment\r\nA=hunter2\r\n", "\u{feff}A=hunter2\n"] {
        for encode in [u16::to_le_bytes, u16::to_be_bytes] {
            let error = error(Vec::from_iter(text.encode_utf16().flat_map(encode)), Rendered);
            assert!(error.contains("UTF-8"), "{text:?}: {error}");
        }
    }
}
