//! Parses the text of a template.
//!
//! A variable is resolved to its position in the stack of variables in scope. The first one is `$`,
//! the outermost value. Invariant: evaluation finds each variable at the same position, because the
//! parser and the evaluator both pop a block's variables at its end.

use super::function::Function;
use super::tokens::{Token, tokens};
use super::{Branch, Command, Node, Operand, Pipeline, TemplateError, fail};
use crate::render::datum::Datum;

/// How deep blocks and parentheses may be nested.
const MAX_DEPTH: usize = 64;

/// Parses a whole template.
pub(super) fn template(format: &str) -> Result<Vec<Node>, TemplateError> {
    let variables = vec![String::new()];
    let mut parser = BlockParser { pieces: pieces(format)?.into_iter(), depth: 0, variables };
    match parser.nodes()? {
        (nodes, Stop::Finished) => Ok(nodes),
        (_, Stop::End) => fail("{{end}} without a matching if, range or with"),
        (_, Stop::Else(_)) => fail("{{else}} without a matching if, range or with"),
    }
}

/// A piece of a template: plain text, or an action from between `{{` and `}}`.
enum Piece {
    Text(String),
    Action(String),
}

/// Splits a template into text and actions. `{{-` and `-}}` trim the adjacent text.
fn pieces(format: &str) -> Result<Vec<Piece>, TemplateError> {
    let mut found = Vec::new();
    let mut rest = format;
    let mut trim_next = false;
    while let Some(at) = rest.find("{{") {
        let mut text = &rest[..at];
        let after = &rest[at + 2..];
        if trim_next {
            text = text.trim_start();
        }
        let trims_before =
            after.strip_prefix('-').is_some_and(|a| a.starts_with(char::is_whitespace));
        if trims_before {
            text = text.trim_end();
        }
        found.push(Piece::Text(text.to_owned()));

        let end = action_end(after)?;
        let start = if trims_before { "-".len() } else { 0 };
        let mut action = &after[start..end];
        trim_next =
            action.ends_with('-') && action[..action.len() - 1].ends_with(char::is_whitespace);
        if trim_next {
            action = &action[..action.len() - 1];
        }
        let action = action.trim();
        let is_comment = action.starts_with("/*") && action.ends_with("*/");
        if !is_comment {
            found.push(Piece::Action(action.to_owned()));
        }
        rest = &after[end + 2..];
    }
    let text = if trim_next { rest.trim_start() } else { rest };
    found.push(Piece::Text(text.to_owned()));
    Ok(found)
}

/// The position of the closing braces. Braces in quotes do not count.
fn action_end(text: &str) -> Result<usize, TemplateError> {
    let mut quote = None;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match quote {
            Some(_) if escaped => escaped = false,
            Some('"') if c == '\\' => escaped = true,
            Some(open) if c == open => quote = None,
            Some(_) => {}
            None if c == '"' || c == '`' => quote = Some(c),
            None if text[at..].starts_with("}}") => return Ok(at),
            None => {}
        }
    }
    match quote {
        Some(_) => fail("a quote is not closed"),
        None => fail("'{{' is not closed; write for example {{.Name}}"),
    }
}

/// What ends a list of nodes.
enum Stop {
    Finished,
    End,
    /// `{{else}}`, with the words after `else`.
    Else(String),
}

struct BlockParser {
    pieces: std::vec::IntoIter<Piece>,
    depth: usize,
    /// The names of the variables in scope.
    variables: Vec<String>,
}

impl BlockParser {
    /// Parses up to the end of the block. The variables of the block end there, too.
    fn nodes(&mut self) -> Result<(Vec<Node>, Stop), TemplateError> {
        let outer_len = self.variables.len();
        let mut nodes = Vec::new();
        let mut stop = Stop::Finished;
        while let Some(piece) = self.pieces.next() {
            let action = match piece {
                Piece::Text(text) if text.is_empty() => continue,
                Piece::Text(text) => {
                    nodes.push(Node::Text(text));
                    continue;
                }
                Piece::Action(action) => action,
            };
            let (word, rest) = first_word(&action);
            match word {
                "end" => {
                    stop = Stop::End;
                    break;
                }
                "else" => {
                    stop = Stop::Else(rest.to_owned());
                    break;
                }
                _ => nodes.push(match branch(word) {
                    Some(kind) => self.block(kind, rest)?,
                    None => self.action(&action)?,
                }),
            }
        }
        self.variables.truncate(outer_len);
        Ok((nodes, stop))
    }

    fn block(&mut self, kind: Branch, on: &str) -> Result<Node, TemplateError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return fail(format!("blocks are nested more than {MAX_DEPTH} deep"));
        }
        let outer_len = self.variables.len();
        let mut tokens = tokens(on)?;
        let declared = take_declarations(kind, &mut tokens)?;
        let variables = declared.len();
        let on = pipeline(tokens, &self.variables)?;
        self.variables.extend(declared);
        let (then, stop) = self.nodes()?;
        let (otherwise, stop) = match stop {
            Stop::Else(rest) if rest.is_empty() => self.nodes()?,
            Stop::Else(rest) => (vec![self.else_block(&rest)?], Stop::End),
            other => (Vec::new(), other),
        };
        self.variables.truncate(outer_len);
        self.depth -= 1;
        match stop {
            Stop::End => Ok(Node::Branch { kind, variables, on, then, otherwise }),
            Stop::Else(_) => fail("a second {{else}} in one block"),
            Stop::Finished => fail("a block is not closed; {{end}} is missing"),
        }
    }

    /// The block of `{{else if …}}`. The `{{end}}` of the block around it closes both.
    fn else_block(&mut self, words: &str) -> Result<Node, TemplateError> {
        let (word, on) = first_word(words);
        match branch(word) {
            Some(kind @ (Branch::If | Branch::With)) => self.block(kind, on),
            _ => fail("only 'if' and 'with' may follow 'else', as in {{else if .Name}}"),
        }
    }

    /// Parses an action that prints a value or assigns to a variable.
    fn action(&mut self, action: &str) -> Result<Node, TemplateError> {
        let mut tokens = tokens(action)?;
        if let Some(name) = take_name_before(&Token::Declare, &mut tokens) {
            let value = pipeline(tokens, &self.variables)?;
            self.variables.push(name);
            return Ok(Node::Set { variable: self.variables.len() - 1, value });
        }
        if let Some(name) = take_name_before(&Token::Assign, &mut tokens) {
            let variable = position(&name, &self.variables)?;
            return Ok(Node::Set { variable, value: pipeline(tokens, &self.variables)? });
        }
        Ok(Node::Print(pipeline(tokens, &self.variables)?))
    }
}

fn first_word(action: &str) -> (&str, &str) {
    let (word, rest) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
    (word, rest.trim_start())
}

fn branch(word: &str) -> Option<Branch> {
    match word {
        "if" => Some(Branch::If),
        "range" => Some(Branch::Range),
        "with" => Some(Branch::With),
        _ => None,
    }
}

/// Takes the names that a block declares, as in `{{range $key, $value := .Labels}}`.
fn take_declarations(
    kind: Branch,
    tokens: &mut Vec<(Token, bool)>,
) -> Result<Vec<String>, TemplateError> {
    let key = match kind {
        Branch::Range => take_name_before(&Token::Comma, tokens),
        Branch::If | Branch::With => None,
    };
    match (key, take_name_before(&Token::Declare, tokens)) {
        (Some(_), None) => fail("write {{range $key, $value := .Labels}}"),
        (key, value) => Ok(key.into_iter().chain(value).collect()),
    }
}

/// Consumes a leading `$name`, if `operator` follows it.
fn take_name_before(operator: &Token, tokens: &mut Vec<(Token, bool)>) -> Option<String> {
    let name = match tokens.as_slice() {
        [(Token::Variable(name), _), (found, _), ..] if found == operator => name.clone(),
        _ => return None,
    };
    tokens.drain(..2);
    Some(name)
}

/// The position of a variable. An inner variable shadows an outer one.
fn position(name: &str, variables: &[String]) -> Result<usize, TemplateError> {
    match variables.iter().rposition(|variable| variable == name) {
        Some(position) => Ok(position),
        None => {
            fail(format!("variable ${name} is undefined; declare it with {{{{${name} := .Name}}}}"))
        }
    }
}

fn pipeline(tokens: Vec<(Token, bool)>, variables: &[String]) -> Result<Pipeline, TemplateError> {
    let mut tokens = PipelineParser { list: tokens.into_iter().peekable(), depth: 0, variables };
    let pipeline = tokens.pipeline()?;
    match tokens.list.next() {
        None => Ok(pipeline),
        Some(_) => fail("')' without '('"),
    }
}

/// The tokens of an action that are not yet parsed.
struct PipelineParser<'a> {
    list: std::iter::Peekable<std::vec::IntoIter<(Token, bool)>>,
    depth: usize,
    variables: &'a [String],
}

impl PipelineParser<'_> {
    fn pipeline(&mut self) -> Result<Pipeline, TemplateError> {
        let mut commands = vec![self.command()?];
        while self.list.next_if(|(t, _)| *t == Token::Pipe).is_some() {
            commands.push(self.command()?);
        }
        Ok(Pipeline(commands))
    }

    fn command(&mut self) -> Result<Command, TemplateError> {
        let mut operands = Vec::new();
        while let Some((token, _)) =
            self.list.next_if(|(t, _)| !matches!(t, Token::Pipe | Token::Close))
        {
            operands.push(self.operand(token)?);
        }
        if operands.is_empty() {
            return fail("empty action, or '|' without a command; write for example {{.Name}}");
        }
        Ok(Command(operands))
    }

    fn operand(&mut self, token: Token) -> Result<Operand, TemplateError> {
        Ok(match token {
            Token::Path(path) => Operand::Field(path),
            Token::Variable(name) => {
                let variable = position(&name, self.variables)?;
                Operand::Variable { variable, path: self.joined_path() }
            }
            Token::Literal(value) => Operand::Literal(value),
            Token::Open => {
                self.depth += 1;
                if self.depth > MAX_DEPTH {
                    return fail(format!("parentheses are nested more than {MAX_DEPTH} deep"));
                }
                let pipeline = self.pipeline()?;
                if self.list.next_if(|(t, _)| *t == Token::Close).is_none() {
                    return fail("'(' without ')'");
                }
                self.depth -= 1;
                Operand::Group { pipeline, path: self.joined_path() }
            }
            Token::Word(word) => word_operand(&word)?,
            Token::Pipe | Token::Close => return fail("'|' or ')' where a value should be"),
            Token::Comma | Token::Declare | Token::Assign => {
                return fail("',', ':=' and '=' only follow a variable, as in {{$name := .Name}}");
            }
        })
    }

    /// The path directly after another operand, such as `.A` in `$.A`. Empty if there is no such
    /// path.
    fn joined_path(&mut self) -> Vec<String> {
        match self.list.next_if(|(token, joined)| *joined && matches!(token, Token::Path(_))) {
            Some((Token::Path(path), _)) => path,
            _ => Vec::new(),
        }
    }
}

fn word_operand(word: &str) -> Result<Operand, TemplateError> {
    let constant = match word {
        "true" => Some(Datum::Bool(true)),
        "false" => Some(Datum::Bool(false)),
        "nil" => Some(Datum::Null),
        _ => word.parse().ok().map(Datum::Number),
    };
    if let Some(constant) = constant {
        return Ok(Operand::Literal(constant));
    }
    match Function::NAMES.iter().find(|(name, _)| *name == word) {
        Some((_, function)) => Ok(Operand::Function(*function)),
        None => {
            let names: Vec<_> = Function::NAMES.iter().map(|(name, _)| *name).collect();
            fail(format!(
                "function {word:?} is unknown; valid functions are {} (a field begins with a dot: \
                 {{{{.Name}}}})",
                names.join(", ")
            ))
        }
    }
}
