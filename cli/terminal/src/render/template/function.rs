//! The functions of templates.

use std::cmp::Ordering;

use super::printf::printf;
use super::{TemplateError, TemplateMode, fail, type_name};
use crate::render::datum::Datum;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Function {
    Json,
    Upper,
    Lower,
    Title,
    Join,
    Split,
    Print,
    Printf,
    Println,
    Len,
    Index,
    Slice,
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
    Not,
    And,
    Or,
    Pad,
    Truncate,
}

impl Function {
    /// All functions, with their names in templates.
    pub(super) const NAMES: [(&'static str, Self); 23] = [
        ("json", Self::Json),
        ("upper", Self::Upper),
        ("lower", Self::Lower),
        ("title", Self::Title),
        ("join", Self::Join),
        ("split", Self::Split),
        ("print", Self::Print),
        ("printf", Self::Printf),
        ("println", Self::Println),
        ("len", Self::Len),
        ("index", Self::Index),
        ("slice", Self::Slice),
        ("eq", Self::Eq),
        ("ne", Self::Ne),
        ("lt", Self::Lt),
        ("le", Self::Le),
        ("gt", Self::Gt),
        ("ge", Self::Ge),
        ("not", Self::Not),
        ("and", Self::And),
        ("or", Self::Or),
        ("pad", Self::Pad),
        ("truncate", Self::Truncate),
    ];
}

/// Calls a function. A piped value is the last argument.
pub(super) fn call(function: Function, mut arguments: Vec<Datum>) -> Result<Datum, TemplateError> {
    for argument in &mut arguments {
        // Functions see a time as its text.
        if let Datum::Time(moment) = argument {
            *argument = moment.to_string().into();
        }
    }
    let value = match (function, arguments.as_slice()) {
        (Function::Json, [value]) => Datum::Text(value.json()),
        (Function::Upper, [value]) => Datum::Text(value.to_string().to_uppercase()),
        (Function::Lower, [value]) => Datum::Text(value.to_string().to_lowercase()),
        (Function::Title, [value]) => Datum::Text(title(&value.to_string())),
        (Function::Join, [Datum::List(items), Datum::Text(separator)]) => {
            let items: Vec<_> = items.iter().map(Datum::to_string).collect();
            Datum::Text(items.join(separator))
        }
        (Function::Split, [Datum::Text(whole), Datum::Text(at)]) => {
            Datum::List(whole.split(at.as_str()).map(Datum::from).collect())
        }
        (Function::Print, values) => Datum::Text(print(values)),
        (Function::Printf, [Datum::Text(format), values @ ..]) => {
            printf(format, values, TemplateMode::Values)?.into()
        }
        (Function::Println, values) => {
            let values: Vec<_> = values.iter().map(Datum::to_string).collect();
            Datum::Text(values.join(" ") + "\n")
        }
        (Function::Len, [value]) => length(value)?,
        (Function::Index, [value, keys @ ..]) => index(value, keys)?,
        (Function::Slice, [value, Datum::Number(from)]) => slice(value, *from, None)?,
        (Function::Slice, [value, Datum::Number(from), Datum::Number(to)]) => {
            slice(value, *from, Some(*to))?
        }
        (Function::Eq, [first, others @ ..]) if !others.is_empty() => {
            Datum::Bool(others.contains(first))
        }
        (Function::Ne, [a, b]) => Datum::Bool(a != b),
        (Function::Lt | Function::Le | Function::Gt | Function::Ge, [a, b]) => {
            let order = match (a, b) {
                (Datum::Number(a), Datum::Number(b)) => a.cmp(b),
                (Datum::Text(a), Datum::Text(b)) => a.cmp(b),
                _ => return type_error(function, &arguments),
            };
            Datum::Bool(match function {
                Function::Lt => order == Ordering::Less,
                Function::Le => order != Ordering::Greater,
                Function::Gt => order == Ordering::Greater,
                _ => order != Ordering::Less,
            })
        }
        (Function::Not, [value]) => Datum::Bool(!value.is_true()),
        (Function::And, [.., last]) => {
            arguments.iter().find(|value| !value.is_true()).unwrap_or(last).clone()
        }
        (Function::Or, [.., last]) => {
            arguments.iter().find(|value| value.is_true()).unwrap_or(last).clone()
        }
        (Function::Pad, [value, Datum::Number(left), Datum::Number(right)]) => {
            Datum::Text(pad(&value.to_string(), *left, *right))
        }
        (Function::Truncate, [value, Datum::Number(length)]) => {
            let length = usize::try_from(*length).unwrap_or(usize::MAX);
            Datum::Text(value.to_string().chars().take(length).collect())
        }
        _ => return type_error(function, &arguments),
    };
    Ok(value)
}

fn type_error(function: Function, arguments: &[Datum]) -> Result<Datum, TemplateError> {
    let name = Function::NAMES.iter().find(|(_, f)| *f == function).map_or("?", |(name, _)| *name);
    let given: Vec<_> = arguments.iter().map(type_name).collect();
    fail(format!("{name} does not accept these arguments: ({})", given.join(", ")))
}

fn title(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next();
    first.into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

/// Joins values as Go's `print`: with a space only between two values that are not texts.
fn print(values: &[Datum]) -> String {
    let is_text = |value: &Datum| matches!(value, Datum::Text(_));
    let mut text = String::new();
    for (at, value) in values.iter().enumerate() {
        if at > 0 && !is_text(value) && !is_text(&values[at - 1]) {
            text.push(' ');
        }
        text.push_str(&value.to_string());
    }
    text
}

fn pad(text: &str, left: u64, right: u64) -> String {
    // Add at most 1,000 spaces. A larger number is a mistake, and could use up the memory.
    let blanks = |n: u64| " ".repeat(usize::try_from(n.min(1_000)).unwrap_or(0));
    format!("{}{text}{}", blanks(left), blanks(right))
}

fn length(value: &Datum) -> Result<Datum, TemplateError> {
    let length = match value {
        Datum::Text(text) => text.len(),
        Datum::List(items) => items.len(),
        Datum::Map(map) => map.len(),
        other => return type_error(Function::Len, std::slice::from_ref(other)),
    };
    Ok(Datum::Number(length as u64))
}

/// The part of a text or a list from one position to another. Without `to`, it goes to the end.
fn slice(value: &Datum, from: u64, to: Option<u64>) -> Result<Datum, TemplateError> {
    let to_index = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
    let range = |length: usize| to_index(from)..to.map_or(length, to_index);
    let part = match value {
        Datum::Text(text) => text.get(range(text.len())).map(Datum::from),
        Datum::List(items) => items.get(range(items.len())).map(|part| Datum::List(part.to_vec())),
        other => return type_error(Function::Slice, std::slice::from_ref(other)),
    };
    match (part, length(value)?) {
        (Some(part), _) => Ok(part),
        (None, length) => {
            let to = to.map(|to| format!(" to {to}")).unwrap_or_default();
            fail(format!("slice from {from}{to} is out of range for length {length}"))
        }
    }
}

fn index(value: &Datum, keys: &[Datum]) -> Result<Datum, TemplateError> {
    let mut value = value.clone();
    for key in keys {
        value = match (&value, key) {
            (Datum::List(items), Datum::Number(at)) => {
                let found = usize::try_from(*at).ok().and_then(|at| items.get(at));
                match found {
                    Some(item) => item.clone(),
                    None => {
                        return fail(format!(
                            "index {at} is out of range for a list of length {}",
                            items.len()
                        ));
                    }
                }
            }
            // As in Go, this differs from `.Labels.key`. Scripts ask whether the text is empty.
            (Datum::Map(map), Datum::Text(key)) => {
                map.get(key).cloned().unwrap_or_else(|| "".into())
            }
            (value, key) => return type_error(Function::Index, &[value.clone(), key.clone()]),
        };
    }
    Ok(value)
}
