//! Prompts at a terminal: for a secret, without echo, or for confirmation.
//!
//! Invariant: a typed secret goes directly into locked memory. Afterwards the terminal shows typed
//! text again, even after Ctrl-C.
//!
//! For a secret, this module turns off canonical mode, whose line buffer holds only 4,095 bytes and
//! drops the rest. It therefore handles line-editing keys such as Backspace itself.

use std::io;

use keyhole_proto::v1::Consent;
use keyhole_secmem::SecretBytes;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{
    LocalModes, OptionalActions, QueueSelector, SpecialCodeIndex, Termios, tcflush, tcgetattr,
    tcsetattr,
};

use crate::console::Console;
use crate::failure::Failure;

/// Describes a destructive change, and asks whether to continue. The default is no.
///
/// The caller checks [`Console::is_interactive`] first, because a script cannot answer.
pub fn confirm(console: &mut Console, loss: &str) -> Result<(), Failure> {
    console.prompt(&format!("{} Continue? [y/N] ", crate::text::printable(loss)));
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    if !answer.ends_with('\n') {
        console.prompt("\n");
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" if read.is_ok() => Ok(()),
        _ => Err(Failure::new("nothing was changed")),
    }
}

/// Sends a request for a change. If the manager answers with a question, a person can confirm it, and
/// the request is sent again. For a script, the answer is no.
pub async fn send_confirmed<T>(
    console: &mut Console,
    consent: Consent,
    mut send: impl AsyncFnMut(Option<Consent>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let consent = Consent { is_interactive: console.is_interactive(), ..consent };
    let failure = match send(Some(consent)).await {
        Err(failure) if consent.is_interactive => failure,
        outcome => return outcome.map_err(|failure| failure.unconfirmed("add --force")),
    };
    let Some(doubt) = failure.question() else { return Err(failure) };
    let (first, rest) = doubt.split_at(doubt.ceil_char_boundary(1));
    confirm(console, &format!("{}{rest}.", first.to_uppercase()))?;
    send(Some(Consent { force: true, ..consent })).await
}

/// The key that ends an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndKey {
    /// Enter, for a passphrase or a key. Ctrl-D ends the answer too.
    Enter,
    /// Ctrl-D, for a value, which may have several lines.
    CtrlD,
}

/// The effect of a key.
#[derive(Debug, PartialEq, Eq)]
enum Key {
    Character,
    EraseCharacter,
    EraseWord,
    EraseLine,
    /// Ctrl-Z, which would suspend this process. It is ignored. Otherwise the shell would get a
    /// terminal that does not show typed text.
    Ignored,
    End,
    Interrupt(Signal),
}

/// Asks a question and reads at most `limit` bytes, until the key `until` is pressed. The terminal
/// does not show the answer.
pub fn read_hidden(
    console: &mut Console,
    question: &str,
    limit: usize,
    until: EndKey,
) -> Result<SecretBytes, Failure> {
    let terminal_error = |error: &dyn std::fmt::Display| {
        Failure::new(format!("cannot read from the terminal: {error}; use standard input"))
    };
    let stdin = io::stdin();
    let original = tcgetattr(&stdin).map_err(|e| terminal_error(&e))?;
    let mut answer = Answer::new(limit).map_err(|e| terminal_error(&e))?;

    let mut raw = original.clone();
    // Turn off ISIG too, so that keys such as Ctrl-C send no signal. A signal would kill this
    // process before it can restore the terminal.
    raw.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG | LocalModes::ICANON);
    raw.special_codes[SpecialCodeIndex::VMIN] = 1;
    raw.special_codes[SpecialCodeIndex::VTIME] = 0;
    tcsetattr(&stdin, OptionalActions::Drain, &raw).map_err(|e| terminal_error(&e))?;

    // Print the question only now, so that even a very fast answer is hidden.
    console.prompt(question);
    let outcome = answer.read(&stdin, |byte| key(&original, until, byte));
    if !matches!(outcome, Ok(PromptOutcome::Complete)) {
        // Discard the rest of a long paste. Otherwise the shell would run this rest as commands,
        // and store it in its history.
        let _ = tcflush(&stdin, QueueSelector::IFlush);
    }
    tcsetattr(&stdin, OptionalActions::Now, &original).map_err(|e| terminal_error(&e))?;
    console.prompt("\n");

    match outcome.map_err(|e| terminal_error(&e))? {
        PromptOutcome::Complete => Ok(answer.into_bytes()),
        PromptOutcome::TooLong => Err(Failure::new(format!(
            "the input exceeds the limit of {limit} bytes; nothing was done"
        ))),
        PromptOutcome::Interrupted(signal) => {
            // Send the signal to the whole process group, as the terminal does, so that a calling
            // script stops too.
            kill_current_process_group(signal).map_err(|e| terminal_error(&e))?;
            Err(Failure::new("the prompt was interrupted; nothing was done"))
        }
    }
}

fn key(terminal: &Termios, until: EndKey, byte: u8) -> Key {
    // A code of 0 means that the terminal has no key for this function.
    let is = |code| byte != 0 && terminal.special_codes[code] == byte;
    if is(SpecialCodeIndex::VINTR) {
        Key::Interrupt(Signal::INT)
    } else if is(SpecialCodeIndex::VQUIT) {
        Key::Interrupt(Signal::QUIT)
    } else if is(SpecialCodeIndex::VEOF) || (until == EndKey::Enter && byte == b'\n') {
        Key::End
    } else if is(SpecialCodeIndex::VERASE) {
        Key::EraseCharacter
    } else if is(SpecialCodeIndex::VWERASE) {
        Key::EraseWord
    } else if is(SpecialCodeIndex::VKILL) {
        Key::EraseLine
    } else if is(SpecialCodeIndex::VSUSP) {
        Key::Ignored
    } else {
        Key::Character
    }
}

enum PromptOutcome {
    Complete,
    TooLong,
    Interrupted(Signal),
}

/// The text typed so far.
struct Answer {
    /// One byte longer than the longest answer, because the key that ends the answer is also stored
    /// here.
    bytes: SecretBytes,
    length: usize,
}

impl Answer {
    fn new(limit: usize) -> Result<Self, keyhole_secmem::LockError> {
        Ok(Self { bytes: SecretBytes::zeroed(limit + 1)?, length: 0 })
    }

    /// Reads one byte at a time, because text after the answer belongs to the next question or to
    /// the shell.
    fn read(
        &mut self,
        from: &impl std::os::fd::AsFd,
        key: impl Fn(u8) -> Key,
    ) -> io::Result<PromptOutcome> {
        while self.length < self.bytes.len() {
            let slot = &mut self.bytes.as_mut_slice()[self.length..=self.length];
            if rustix::io::retry_on_intr(|| rustix::io::read(from, &mut *slot))? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it was closed"));
            }
            match key(slot[0]) {
                Key::Character => self.length += 1,
                Key::EraseCharacter => self.erase_character(),
                Key::EraseWord => self.erase_word(),
                Key::EraseLine => self.length = self.line_start(),
                Key::Ignored => {}
                Key::End => return Ok(PromptOutcome::Complete),
                Key::Interrupt(signal) => return Ok(PromptOutcome::Interrupted(signal)),
            }
        }
        Ok(PromptOutcome::TooLong)
    }

    /// The start of the last line. As in any terminal, keys cannot erase text in earlier lines.
    fn line_start(&self) -> usize {
        let typed = &self.bytes.as_slice()[..self.length];
        typed.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1)
    }

    fn erase_character(&mut self) {
        let line_start = self.line_start();
        while self.length > line_start {
            self.length -= 1;
            let is_utf8_continuation = self.bytes.as_slice()[self.length] & 0xc0 == 0x80;
            if !is_utf8_continuation {
                return;
            }
        }
    }

    fn erase_word(&mut self) {
        self.erase_while(|byte| byte == b' ');
        self.erase_while(|byte| byte != b' ');
    }

    /// Erases matching bytes from the end of the last line.
    fn erase_while(&mut self, matches: impl Fn(u8) -> bool) {
        let line_start = self.line_start();
        while self.length > line_start && matches(self.bytes.as_slice()[self.length - 1]) {
            self.length -= 1;
        }
    }

    fn into_bytes(mut self) -> SecretBytes {
        self.bytes.truncate(self.length);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn typed(text: &str, limit: usize) -> (Option<String>, String) {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        drop(writer);
        let mut answer = Answer::new(limit).unwrap();
        let outcome = answer.read(&reader, |byte| match byte {
            b'<' => Key::EraseCharacter,
            b'{' => Key::EraseWord,
            b'[' => Key::EraseLine,
            b'~' => Key::Ignored,
            b'$' => Key::End,
            _ => Key::Character,
        });
        let whole = matches!(outcome, Ok(PromptOutcome::Complete))
            .then(|| String::from_utf8(answer.into_bytes().as_slice().to_vec()).unwrap());
        (whole, io::read_to_string(reader).unwrap())
    }

    #[test]
    fn line_editing_works_and_later_input_is_left_unread() {
        for (keys, answer) in [
            ("abc$rest", "abc"),
            ("abd<c$rest", "abc"),
            ("a\u{e9}\u{20ac}<<b$rest", "ab"),
            ("one two  {2$rest", "one 2"),
            ("one[two~$rest", "two"),
            ("one\nx<<<{[two$rest", "one\ntwo"),
            ("$rest", ""),
        ] {
            assert_eq!(typed(keys, 20), (Some(answer.to_owned()), "rest".to_owned()), "{keys}");
        }
    }

    #[test]
    fn an_answer_may_be_as_long_as_the_limit() {
        assert_eq!(typed("12345$", 5).0.as_deref(), Some("12345"));
        assert_eq!(typed("123456$", 5).0, None);
        assert_eq!(typed("123", 5).0, None, "the terminal was closed");
    }
}
