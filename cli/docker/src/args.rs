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
const CONNECTION_OPTIONS: [&str; 9] = [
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
pub(crate) struct DockerArgs {
    /// The options before the verb that say where the engine is.
    pub(crate) connection: Vec<OsString>,
    /// The other options before the verb.
    pub(crate) options: Vec<OsString>,
    /// The verb, such as `service`, and everything after it.
    pub(crate) rest: Vec<OsString>,
}

impl DockerArgs {
    pub(crate) fn new(arguments: Vec<OsString>) -> Self {
        let mut parsed = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(arg) = arguments.next() {
            let text = arg.to_string_lossy().into_owned();
            if !text.starts_with('-') {
                parsed.rest = std::iter::once(arg).chain(arguments).collect();
                break;
            }
            // `--host=X` and `-HX` include their value.
            let name = match text.strip_prefix("--") {
                Some(_) => text.split('=').next().unwrap_or_default(),
                None => text.get(..2).unwrap_or_default(),
            };
            let value =
                if text == name && WITH_VALUE.contains(&name) { arguments.next() } else { None };
            let list = if CONNECTION_OPTIONS.contains(&name) {
                &mut parsed.connection
            } else {
                &mut parsed.options
            };
            list.push(arg);
            list.extend(value);
        }
        parsed
    }

    /// The verb, or `""` if there is none.
    pub(crate) fn verb(&self) -> &str {
        self.rest.first().and_then(|arg| arg.to_str()).unwrap_or_default()
    }

    /// The options that docker needs to find the engine.
    pub(crate) fn global_options(&self) -> Vec<OsString> {
        [self.options.as_slice(), &self.connection].concat()
    }

    pub(crate) fn all(&self) -> Vec<OsString> {
        [self.global_options().as_slice(), &self.rest].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_options_are_split_from_other_global_options() {
        let split = |text: &str| {
            let args = DockerArgs::new(text.split_whitespace().map(OsString::from).collect());
            let joined = |list: &[OsString]| list.join(" ".as_ref()).into_string().unwrap();
            [joined(&args.connection), joined(&args.options), joined(&args.rest)]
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
