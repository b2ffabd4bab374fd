//! Finds placeholders that are valid, but almost certainly give a wrong value.

use super::TemplateFunction::{Base64Decode, Dotenv, Env, Json, Properties, Sh};
use super::{ParsedTemplate, TemplatePart};

const DOUBLE_QUOTING: &str = "the function already adds quotes, so the program would get the extra quotes as part of the \
     value; remove the quotes around the placeholder";
const NEWLINE_AFTER_BYTES: &str = "a newline follows the decoded bytes, which damages a binary file; end the placeholder with -}}";

impl ParsedTemplate<'_> {
    /// The probable mistakes, each with its line.
    pub fn warnings(&self) -> Vec<(usize, &'static str)> {
        let mut warnings = Vec::new();
        let mut quote = None;
        for part in &self.parts {
            match part {
                TemplatePart::Text(text) => quote = open_quote(quote, text),
                TemplatePart::Value(placeholder) => {
                    if quote.is_some()
                        && matches!(
                            placeholder.functions.last(),
                            Some(Json | Sh | Dotenv | Env | Properties)
                        )
                    {
                        warnings.push((placeholder.line, DOUBLE_QUOTING));
                    }
                }
            }
        }
        if let [
            TemplatePart::Text(before),
            TemplatePart::Value(placeholder),
            TemplatePart::Text(after),
        ] = &self.parts[..]
            && placeholder.functions.last() == Some(&Base64Decode)
            && before.is_empty()
            && after.contains(&b'\n')
            && after.trim_ascii().is_empty()
        {
            warnings.push((placeholder.line, NEWLINE_AFTER_BYTES));
        }
        warnings.dedup();
        warnings
    }
}

/// The quote that is still open after `text`. A newline resets it, because comments may contain
/// apostrophes.
fn open_quote(mut quote: Option<u8>, text: &[u8]) -> Option<u8> {
    let mut is_escaped = false;
    for &byte in text {
        match byte {
            b'\n' => quote = None,
            _ if is_escaped => {}
            b'\'' | b'"' if quote.is_none() => quote = Some(byte),
            _ if quote == Some(byte) => quote = None,
            _ => {}
        }
        is_escaped = byte == b'\\' && !is_escaped && quote != Some(b'\'');
    }
    quote
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probable_mistakes_get_a_warning() {
        for (text, lines) in [
            ("\nPW=\"{{ secret `a` | sh }}\"", &[2][..]),
            ("url: 'db://{{ secret `a` | url }}:{{ secret `a` | json }}@db'", &[1]),
            (r#"{"a\"": {{ secret `a` | json }}, "b": "{{ secret `a` | base64 }}"}"#, &[]),
            ("# it's\nPW='a\\'{{ secret `a` | sh }}", &[]),
            ("{{ secret `a` | base64decode }}\r\n", &[1]),
            ("{{ secret `a` | base64decode -}}\n", &[]),
        ] {
            let warnings = ParsedTemplate::parse(text.as_bytes()).unwrap().warnings();
            assert_eq!(Vec::from_iter(warnings.iter().map(|(line, _)| *line)), lines, "{text}");
        }
    }
}
