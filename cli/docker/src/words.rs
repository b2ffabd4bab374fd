//! Splits Docker's command line into its global options and the rest.

use std::ffi::OsString;

/// Docker's global options that take a value.
const WITH_VALUE: [&str; 10] = [
    "--config",
    "-c",
    "--context",
    "-H",
    "--host",
    "-l",
    "--log-level",
    "--tlscacert",
    "--tlscert",
    "--tlskey",
];

/// Options that say where the engine is.
const PLACE: [&str; 9] = [
    "-c",
    "--context",
    "-H",
    "--host",
    "--tls",
    "--tlscacert",
    "--tlscert",
    "--tlskey",
    "--tlsverify",
];

/// The arguments of a docker command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DockerArguments {
    /// The options before the verb that say where the engine is.
    pub(crate) place: Vec<OsString>,
    /// The other options before the verb.
    pub(crate) options: Vec<OsString>,
    /// The verb, such as `service`, and everything after it.
    pub(crate) rest: Vec<OsString>,
}

impl DockerArguments {
    pub(crate) fn new(arguments: Vec<OsString>) -> Self {
        let mut parsed = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(word) = arguments.next() {
            let text = word.to_string_lossy().into_owned();
            if !text.starts_with('-') {
                parsed.rest = std::iter::once(word).chain(arguments).collect();
                break;
            }
            // `--host=X` and `-HX` include their value.
            let name = match text.strip_prefix("--") {
                Some(_) => text.split('=').next().unwrap_or_default(),
                None => text.get(..2).unwrap_or_default(),
            };
            let value =
                if text == name && WITH_VALUE.contains(&name) { arguments.next() } else { None };
            let list = if PLACE.contains(&name) { &mut parsed.place } else { &mut parsed.options };
            list.push(word);
            list.extend(value);
        }
        parsed
    }

    /// The verb, or `""` if there is none.
    pub(crate) fn verb(&self) -> &str {
        self.rest.first().and_then(|word| word.to_str()).unwrap_or_default()
    }

    /// The options that docker needs to find the engine.
    pub(crate) fn to_engine(&self) -> Vec<OsString> {
        [self.options.as_slice(), &self.place].concat()
    }

    pub(crate) fn all(&self) -> Vec<OsString> {
        [self.to_engine().as_slice(), &self.rest].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_before_the_verb_are_told_apart() {
        let split = |text: &str| {
            let words = DockerArguments::new(text.split_whitespace().map(OsString::from).collect());
            let joined = |list: &[OsString]| list.join(" ".as_ref()).into_string().unwrap();
            [joined(&words.place), joined(&words.options), joined(&words.rest)]
        };
        assert_eq!(split("ps -H x"), ["", "", "ps -H x"]);
        assert_eq!(
            split("-D -H unix:///x --config=d --tls -l debug service ls"),
            ["-H unix:///x --tls", "-D --config=d -l debug", "service ls"]
        );
        assert_eq!(split("--context=a -cb"), ["--context=a -cb", "", ""]);
        assert_eq!(split("--config"), ["", "--config", ""]);
        assert_eq!(split(""), ["", "", ""]);
    }
}
