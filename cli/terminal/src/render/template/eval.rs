//! Applies a parsed template to a value.

use std::collections::BTreeMap;

use super::function::{Function, call};
use super::printf::printf;
use super::{
    Branch, Command, Node, Operand, Pipeline, TemplateError, TemplateMode, fail, type_name,
};
use crate::render::datum::Datum;
use crate::render::timestamp::{self, TemplateTime};

/// Formats `value` with a template's nodes.
pub(super) fn apply(
    nodes: &[Node],
    value: &Datum,
    mode: TemplateMode,
) -> Result<String, TemplateError> {
    let mut text = String::new();
    let mut scope = Scope { variables: vec![value.clone()], mode };
    scope.write(nodes, value, &mut text)?;
    Ok(text)
}

struct Scope {
    /// The values of all variables that exist now. The first one is `$`, the outermost value.
    variables: Vec<Datum>,
    mode: TemplateMode,
}

impl Scope {
    fn write(
        &mut self,
        nodes: &[Node],
        dot: &Datum,
        text: &mut String,
    ) -> Result<(), TemplateError> {
        let outer_len = self.variables.len();
        for node in nodes {
            match node {
                Node::Text(plain) => text.push_str(plain),
                Node::Print(pipeline) => {
                    text.push_str(&self.pipeline(pipeline, dot)?.to_string());
                }
                Node::Set { variable, value } => {
                    let value = self.pipeline(value, dot)?;
                    match self.variables.get_mut(*variable) {
                        Some(slot) => *slot = value,
                        None => self.variables.push(value),
                    }
                }
                Node::Branch { kind, variables, on, then, otherwise } => {
                    let on = self.pipeline(on, dot)?;
                    self.variables.extend(std::iter::repeat_n(on.clone(), *variables));
                    match (kind, on.is_true()) {
                        (_, false) => self.write(otherwise, dot, text)?,
                        (Branch::If, true) => self.write(then, dot, text)?,
                        (Branch::With, true) => self.write(then, &on, text)?,
                        (Branch::Range, true) => {
                            for (key, item) in self.items(on)? {
                                self.set_range_variables(*variables, key, &item);
                                self.write(then, &item, text)?;
                            }
                        }
                    }
                    self.variables.truncate(self.variables.len() - variables);
                }
            }
        }
        self.variables.truncate(outer_len);
        Ok(())
    }

    /// The keys and values of a list or a map.
    fn items(&self, over: Datum) -> Result<Vec<(Datum, Datum)>, TemplateError> {
        match over {
            Datum::List(items) => Ok((0_u64..).map(Datum::Number).zip(items).collect()),
            Datum::Map(map) => Ok(map.into_iter().map(|(k, v)| (k.into(), v)).collect()),
            // A heading is always a text, even if the field's values are lists.
            heading if self.mode == TemplateMode::Headings => Ok(vec![("".into(), heading)]),
            other => fail(format!("range needs a list, not {}", type_name(&other))),
        }
    }

    /// Sets the one or two variables of a `range` for its next item.
    fn set_range_variables(&mut self, variables: usize, key: Datum, item: &Datum) {
        match self.variables.as_mut_slice() {
            [.., last] if variables == 1 => *last = item.clone(),
            [.., first, last] if variables == 2 => (*first, *last) = (key, item.clone()),
            _ => {}
        }
    }

    fn pipeline(&self, pipeline: &Pipeline, dot: &Datum) -> Result<Datum, TemplateError> {
        let mut last = None;
        for command in &pipeline.0 {
            last = Some(self.command(command, dot, last)?);
        }
        Ok(last.unwrap_or(Datum::Null))
    }

    fn command(
        &self,
        command: &Command,
        dot: &Datum,
        piped: Option<Datum>,
    ) -> Result<Datum, TemplateError> {
        let Some((first, rest)) = command.0.split_first() else {
            return Ok(Datum::Null);
        };
        let mut arguments = Vec::new();
        for operand in rest {
            arguments.push(self.operand(operand, dot)?);
        }
        arguments.extend(piped);
        if let Operand::Function(function) = first {
            return match (self.mode, function, arguments.as_slice()) {
                (TemplateMode::Values, ..) => call(*function, arguments),
                (
                    TemplateMode::Headings,
                    Function::Printf,
                    [Datum::Text(format), headings @ ..],
                ) => Ok(printf(format, headings, TemplateMode::Headings)?.into()),
                (TemplateMode::Headings, ..) => Ok(heading(rest, arguments)),
            };
        }
        let value = self.operand(first, dot)?;
        match (value, arguments.as_slice()) {
            (Datum::Lookup(texts), [Datum::Text(key)]) => Ok(lookup(&texts, key)),
            (Datum::Lookup(_), _) => fail("this field takes one argument: {{.Label \"key\"}}"),
            (Datum::Layout(moment), [Datum::Text(layout)]) => Ok(moment.format(layout).into()),
            (Datum::Layout(_), _) => {
                fail("Format takes a layout: {{.CreatedAt.Format \"2006-01-02 15:04:05\"}}")
            }
            (value, []) => Ok(value),
            // The argument of this field also gives the heading. For example, the label `zone`
            // gives ZONE.
            (_, [argument]) if self.mode == TemplateMode::Headings => Ok(label_heading(argument)),
            (value, _) => fail(format!("{} takes no argument", type_name(&value))),
        }
    }

    fn operand(&self, operand: &Operand, dot: &Datum) -> Result<Datum, TemplateError> {
        match operand {
            Operand::Field(path) => self.resolve_path(dot, path),
            Operand::Variable { variable, path } => {
                self.resolve_path(self.variables.get(*variable).unwrap_or(&Datum::Null), path)
            }
            Operand::Group { pipeline, path } => {
                self.resolve_path(&self.pipeline(pipeline, dot)?, path)
            }
            Operand::Literal(value) => Ok(value.clone()),
            Operand::Function(function) => match self.mode {
                TemplateMode::Values => call(*function, Vec::new()),
                TemplateMode::Headings => Ok(Datum::Null),
            },
        }
    }

    fn resolve_path(&self, from: &Datum, path: &[String]) -> Result<Datum, TemplateError> {
        let mut value = from;
        for (at, name) in path.iter().enumerate() {
            value = match value {
                Datum::Record(fields) => match fields.iter().find(|(field, _)| field == name) {
                    Some((_, value)) => value,
                    None => return unknown_field(name, fields),
                },
                Datum::Map(map) => map.get(name).unwrap_or(&Datum::Null),
                Datum::Null | Datum::Unused => &Datum::Null,
                Datum::Time(moment) => {
                    return self.resolve_path(&time_field(*moment, name)?, &path[at + 1..]);
                }
                heading @ Datum::Text(_) if self.mode == TemplateMode::Headings => heading,
                other => return fail(format!("{} has no field {name:?}", type_name(other))),
            };
        }
        Ok(value.clone())
    }
}

/// What a name after a time means, such as `Year` in `.CreatedAt.Year`.
fn time_field(moment: TemplateTime, name: &str) -> Result<Datum, TemplateError> {
    Ok(match name {
        // All times are in UTC.
        "UTC" => Datum::Time(moment),
        "Format" => Datum::Layout(moment),
        "Month" => moment.format("January").into(),
        "Weekday" => moment.format("Monday").into(),
        _ => match moment.number(name) {
            Some(number) => number.into(),
            None => {
                return fail(format!(
                    "a time has no field {name:?}; valid fields are {}",
                    timestamp::PARTS
                ));
            }
        },
    })
}

fn unknown_field(name: &str, fields: &[(&'static str, Datum)]) -> Result<Datum, TemplateError> {
    let names: Vec<_> = fields.iter().map(|(field, _)| *field).collect();
    fail(format!("field {name:?} is unknown; valid fields are {}", names.join(", ")))
}

fn lookup(texts: &BTreeMap<String, String>, key: &str) -> Datum {
    Datum::Text(texts.get(key).cloned().unwrap_or_default())
}

/// The heading of a label's column. As in Docker, `com.example.some_key` gives SOME KEY.
fn label_heading(argument: &Datum) -> Datum {
    let text = argument.to_string();
    let last = text.rsplit('.').next().unwrap_or_default();
    Datum::Text(last.replace(['-', '_'], " ").to_uppercase())
}

/// The heading for a function is its first argument that is not a literal. A literal is an option
/// of the function, such as the separator of `join`.
fn heading(operands: &[Operand], arguments: Vec<Datum>) -> Datum {
    for (index, argument) in arguments.into_iter().enumerate() {
        if !matches!(operands.get(index), Some(Operand::Literal(_))) {
            return argument;
        }
    }
    Datum::Null
}
