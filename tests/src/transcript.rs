//! Reads the command blocks of a document. A block has the commands that a reader types, and the
//! output of each command.
//!
//! A command block is fenced as `console`. A line that begins with `# ` or `HOST# ` is a command.
//! If it ends with a backslash, the next line belongs to the command too. The lines after a command
//! are its output. Ids and times differ from run to run. So an id in the document matches every id,
//! and the same is true for times. A line `...` stands for any number of lines, and a cell `...`
//! for one or more cells of a table.
//!
//! Invariant: every line of a block is either typed or compared.

use std::fmt::Write;

use regex::Regex;

/// One command, with the output that the document shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The line number of the command, from 1.
    pub line: usize,
    /// The machine that the prompt names.
    pub host: String,
    /// The text to type, which may have several lines.
    pub command: String,
    /// The output that the document shows.
    pub output: Vec<String>,
}

/// One fenced block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// The line number of the opening fence, from 1.
    pub line: usize,
    /// The word after the opening backticks: `console`, `sh`, or empty for a picture.
    pub language: String,
    /// The text between the fences.
    pub text: String,
}

/// All fenced blocks of a document.
pub fn blocks(document: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open: Option<Block> = None;
    for (number, line) in (1..).zip(document.lines()) {
        match (&mut open, line.strip_prefix("```")) {
            (None, Some(language)) => {
                let language = language.to_owned();
                open = Some(Block { line: number, language, text: String::new() });
            }
            (Some(_), Some(_)) => blocks.extend(open.take()),
            (Some(block), None) => {
                block.text.push_str(line);
                block.text.push('\n');
            }
            (None, None) => {}
        }
    }
    assert!(open.is_none(), "a fence is never closed");
    blocks
}

impl Block {
    /// The commands in the block.
    pub fn steps(&self) -> Vec<Step> {
        let mut steps: Vec<Step> = Vec::new();
        let mut is_continued = false;
        for (number, line) in (self.line + 1..).zip(self.text.lines()) {
            let prompt = line.split_once("# ").filter(|(host, _)| !host.contains(' '));
            match (prompt, steps.last_mut()) {
                (_, Some(step)) if is_continued => {
                    step.command.push('\n');
                    step.command.push_str(line);
                }
                (Some((host, command)), _) => {
                    let host = if host.is_empty() { HOST_NAME } else { host }.to_owned();
                    steps.push(Step {
                        line: number,
                        host,
                        command: command.to_owned(),
                        output: Vec::new(),
                    });
                }
                (None, Some(step)) => step.output.push(line.to_owned()),
                (None, None) => panic!("line {}: a block begins with a command", self.line),
            }
            is_continued =
                steps.last().is_some_and(|step| step.output.is_empty() && line.ends_with('\\'));
        }
        steps
    }
}

impl Step {
    /// The warnings in this output for which the document has no line.
    pub fn hidden_warnings<'a>(&self, actual: &'a str) -> Vec<&'a str> {
        let is_shown = |warning: &str| {
            let mut lines = self.output.iter().filter(|line| line.contains(WARNING));
            lines.any(|line| {
                Self { output: vec![line.clone()], ..self.clone() }.matches_output(warning)
            })
        };
        actual.lines().filter(|line| line.contains(WARNING) && !is_shown(line)).collect()
    }

    /// Whether this output matches what the document shows.
    pub fn matches_output(&self, actual: &str) -> bool {
        let mut pattern = String::from(r"\A\s*");
        for line in &self.output {
            match line.as_str() {
                "..." => pattern.push_str(r"(?:.*\n)*?"),
                line => {
                    let _ = writeln!(pattern, "{}\\s*?", line_pattern(line));
                }
            }
        }
        pattern.push_str(r"\s*\z");
        let pattern = Regex::new(&pattern).expect("made of escaped parts");
        // Only a slow machine prints these lines.
        let lines =
            actual.trim_end().lines().filter(|line| !line.starts_with("still waiting after "));
        pattern.is_match(&format!("{}\n", Vec::from_iter(lines).join("\n")))
    }
}

const WARNING: &str = "keyhole: warning: ";

/// The machine of a prompt without a name.
pub const HOST_NAME: &str = "node-1";

/// The parts of an output that differ from run to run. The first pattern of a pair finds such a
/// part in the document. The second pattern matches the same part in the actual output.
const VARIABLE_PATTERNS: &[(&str, &str)] = &[
    // Times: in RFC 3339, as `ls -l` prints them, and in words.
    (r"\d{4}-\d\d-\d\dT[0-9:.]+Z", r"\d{4}-\d\d-\d\dT[0-9:.]+Z"),
    (r"[A-Z][a-z]{2} [ \d]\d \d\d:\d\d", r"[A-Z][a-z]{2} [ \d]\d \d\d:\d\d"),
    (
        r"(?i:less than a second|about a minute|\d+ seconds?|\d+ minutes?) ago",
        r"(?i:less than a second|about a minute|\d+ seconds?|\d+ minutes?) ago",
    ),
    // Ids, long and short. In a document, a short id must have a letter and a digit, because
    // otherwise it looks like a word. In the actual output, a short id may have only letters or
    // only digits.
    (r"\bKHKEY-1-[0-9a-z]{56}\b", r"KHKEY-1-[0-9a-z]{56}"),
    (r"\bKH-1-[0-9a-z]{50}-[0-9a-z]{25}\b", r"KH-1-[0-9a-z]{50}-[0-9a-z]{25}"),
    (r"\b[0-9a-z]{25}\b", r"[0-9a-z]{25}"),
    (r"\b(?:[a-z]+[0-9]|[0-9]+[a-z])[0-9a-z]{4,10}\b", r"[0-9a-z]{12}"),
    // Counters and process ids in JSON.
    (r#""(?:index|Index|pid|seq|GrantID)": ?\d+"#, r#""(?:index|Index|pid|seq|GrantID)": ?\d+"#),
    // Hashes, and revisions in the first incarnation.
    (r"\b[0-9a-f]{64}\b", r"[0-9a-f]{64}"),
    (r"\b1\.\d+\b", r"1\.\d+"),
    // The number of a rotator's run.
    (r"\b\d{12}-\d{20}\b", r"\d{12}-\d{20}"),
    // The incarnation after a restore, which is a time in seconds.
    (r"incarnation \d{10}\b", r"incarnation \d{10}"),
    (r"pid \d+", r"pid \d+"),
    (r"whole: \d+ lines", r"whole: \d+ lines?"),
    (r"\d+ checkpoint", r"\d+ checkpoint"),
    (r"latest at line \d+", r"latest at line \d+"),
    (r"exited \d+s after", r"exited \d+s after"),
    (r"revoked after \d+s", r"revoked after \d+s"),
    (r" {2,}\.\.\.", r" {2,}.+"),
    // Any voter may have won the last election.
    (r"(?:Leader|Reachable) +Voter", r"(?:Leader|Reachable) +Voter"),
    // The space between two columns, which depends on the widest cell.
    (r" {2,}", r" {2,}"),
];

fn line_pattern(line: &str) -> String {
    let all: Vec<String> =
        VARIABLE_PATTERNS.iter().map(|(found, _)| format!("({found})")).collect();
    let found = Regex::new(&all.join("|")).expect("the patterns above");
    let mut pattern = String::new();
    let mut from = 0;
    for hit in found.captures_iter(line) {
        let whole = hit.get(0).expect("the match");
        let group = (1..hit.len()).find(|group| hit.get(*group).is_some());
        let (_, actual) = VARIABLE_PATTERNS[group.expect("one alternative matched") - 1];
        // A short id has exactly 12 characters. Other words with letters and digits have to match
        // literally.
        if actual == r"[0-9a-z]{12}" && whole.len() != 12 {
            pattern.push_str(&regex::escape(&line[from..whole.end()]));
        } else {
            pattern.push_str(&regex::escape(&line[from..whole.start()]));
            pattern.push_str(actual);
        }
        from = whole.end();
    }
    pattern.push_str(&regex::escape(&line[from..]));
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
Words.
```console
# one \\
    --more
first
  second
# two
```
```
a picture
```
";

    #[test]
    fn blocks_and_steps_are_found() {
        let blocks = blocks(TEXT);
        assert_eq!(
            blocks.iter().map(|b| (b.line, &*b.language)).collect::<Vec<_>>(),
            [(2, "console"), (9, "")]
        );
        let steps = blocks[0].steps();
        assert_eq!(steps[0].command, "one \\\n    --more");
        assert_eq!(steps[0].output, ["first", "  second"]);
        assert_eq!((&*steps[1].command, steps[1].output.len()), ("two", 0));
    }

    fn matches(output: &[&str], actual: &str) -> bool {
        let output = output.iter().map(|line| (*line).to_owned()).collect();
        Step { line: 1, host: String::new(), command: String::new(), output }.matches_output(actual)
    }

    #[test]
    fn only_variable_parts_match_loosely() {
        let row = "bkltjau2odsh7fzhpdzrytmm0   pw   1   Less than a second ago   2 seconds ago";
        assert!(matches(
            &[row],
            "aaaaaaaaaaaaaaaaaaaaaaaaa  pw    1  4 seconds ago   About a minute ago\n"
        ));
        assert!(!matches(
            &[row],
            "aaaaaaaaaaaaaaaaaaaaaaaaa  pw    2  4 seconds ago   About a minute ago\n"
        ));
        assert!(!matches(&[row], &row.replace("   ", " ")), "a column is not a word");
        assert!(!matches(&[row], &format!("{row}\n{row}\n")));
        assert!(!matches(&[row], ""));
        assert!(matches(&["36xxjlu10gfu   web"], "abcdefghijkl  web"));
        assert!(!matches(&["36xxjlu10gfu   web"], "abcdefghijk  web"));
        assert!(matches(&["node1 up", "...", "end"], "node1 up\na\nb\nend\n"));
        assert!(!matches(&["node1 up", "...", "end"], "node2 up\na\nb\nend\n"));
        assert!(matches(&["a   ...   d"], "a  b  c  d"));
        assert!(!matches(&["a   ...   d"], "a  b\nc  d"));
        assert!(matches(&[], "\n"));
        assert!(!matches(&[], "something"));
    }
}
