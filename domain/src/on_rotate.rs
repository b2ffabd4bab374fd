//! How a program learns that its files have changed: [`OnRotate`].

use std::fmt;
use std::str::FromStr;

/// The names of all signals, in the order of their numbers. SIGHUP is 1.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];

/// A signal that has a name, such as `HUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SignalName(u8);

impl SignalName {
    /// The signal's number on Linux (x86, Arm, RISC-V, POWER and s390).
    pub fn number(self) -> i32 {
        self.0.into()
    }
}

impl fmt::Display for SignalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = usize::from(self.0).saturating_sub(1);
        f.write_str(SIGNALS.get(index).copied().unwrap_or_default())
    }
}

/// What a node does when a task has new versions of its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OnRotate {
    /// Send this signal to the task's program.
    Signal(SignalName),
    /// Ask systemd to reload the task's unit.
    Reload,
    /// Restart the task's unit, container or pod.
    Restart,
}

impl OnRotate {
    /// The key of the label in which a service keeps this setting.
    pub const LABEL: &str = "keyhole.on-rotate";
    /// `signal:TERM`.
    pub const TERMINATE: Self = Self::Signal(SignalName(15));

    /// Whether the program exits, and a successor reads the new version.
    pub fn is_restart(self) -> bool {
        [Self::Restart, Self::TERMINATE].contains(&self)
    }
}

/// A text that is not an [`OnRotate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OnRotateError {
    #[error("unknown signal {0:?}: use one of {names}", names = SIGNALS.join(", "))]
    Signal(String),
    /// The message ends with the list of actions, so that a caller can extend it.
    #[error("{}; the actions are signal:NAME such as signal:HUP, reload, restart", explain(.0))]
    Kind(String),
}

/// Says why `text` is not an action, and what was probably meant.
fn explain(text: &str) -> String {
    if let Ok(signal) = format!("signal:{text}").parse::<OnRotate>() {
        return format!("to send this signal, write {signal}");
    }
    match text.split(' ').find(|word| matches!(*word, "reload" | "restart")) {
        Some(action) => format!("commands are not supported, so write just '{action}'"),
        None => format!("unknown action {text:?}"),
    }
}

impl FromStr for OnRotate {
    type Err = OnRotateError;

    /// Parses `reload`, `restart` or `signal:NAME`. The name is case-insensitive and may start with
    /// `SIG`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "reload" => return Ok(Self::Reload),
            "restart" => return Ok(Self::Restart),
            _ => {}
        }
        let Some(given) = text.strip_prefix("signal:") else {
            return Err(OnRotateError::Kind(text.chars().take(80).collect()));
        };
        let name = given.to_ascii_uppercase();
        let name = name.trim_prefix("SIG");
        match (1..).zip(SIGNALS).find(|(_, known)| *known == name) {
            Some((number, _)) => Ok(Self::Signal(SignalName(number))),
            None => Err(OnRotateError::Signal(given.chars().take(80).collect())),
        }
    }
}

impl fmt::Display for OnRotate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signal(signal) => write!(f, "signal:{signal}"),
            Self::Reload => f.write_str("reload"),
            Self::Restart => f.write_str("restart"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_names_are_normalised() {
        for text in ["signal:HUP", "signal:SIGHUP", "signal:hup"] {
            let parsed: OnRotate = text.parse().unwrap();
            assert_eq!(parsed.to_string(), "signal:HUP");
        }
        assert_eq!("reload".parse(), Ok(OnRotate::Reload));
        let OnRotate::Signal(last) = "signal:SYS".parse().unwrap() else { panic!("a signal") };
        assert_eq!(last.number(), 31);
    }

    #[test]
    fn errors_suggest_the_right_form() {
        for (text, expected) in [
            ("SIGUSR1", "write signal:USR1"),
            ("systemctl reload nginx", "write just 'reload'"),
            ("docker restart web", "write just 'restart'"),
        ] {
            let error = text.parse::<OnRotate>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn errors_list_the_valid_values() {
        let error = "signal:HUB".parse::<OnRotate>().unwrap_err().to_string();
        assert!(error.contains("\"HUB\"") && error.contains("HUP, INT, QUIT"), "{error}");
        for text in ["", "HUP", "reboot", "signal", "Reload"] {
            let error = text.parse::<OnRotate>().unwrap_err().to_string();
            assert!(error.contains("signal:HUP") && error.contains("reload"), "{error}");
        }
        assert!("signal:".parse::<OnRotate>().is_err());
    }
}
