//! Parses the arguments after `keyhole docker compose`: options, a verb, and the verb's arguments.

use std::borrow::Cow;
use std::ffi::OsString;
use std::time::Duration;

pub(super) const FILE: &str = "--file";
pub(super) const PROJECT: &str = "--project-name";
pub(super) const DIR: &str = "--project-directory";
/// The options before the verb that have a value.
const WITH_VALUE: [&str; 8] =
    [FILE, PROJECT, DIR, "--profile", "--env-file", "--ansi", "--progress", "--parallel"];
/// The long options after `up`, `create`, `run`, `exec` and `down` that have a value.
const VERB_WITH_VALUE: &str = "--attach --no-attach --exit-code-from --pull --scale --timeout --wait-timeout \
    --cap-add --cap-drop --entrypoint --env --env-from-file --label --name --publish --user --volume --workdir --rmi \
    --index";

/// The boolean options that change what Keyhole does.
const BOOLEANS: &str = "--abort-on-container-exit --abort-on-container-failure --detach --dry-run --help --no-deps \
    --no-start --remove-orphans --volumes --wait";

/// A command line of Docker Compose.
#[derive(Debug, Default)]
pub(crate) struct ComposeArgs {
    /// The options before the verb, by their long names.
    pub(super) options: Vec<(String, Option<String>)>,
    pub(crate) verb: String,
    /// The arguments after the verb.
    pub(super) rest: Vec<OsString>,
    /// The options in `rest`. `-dt 5` is `-d` and `-t`.
    flags: Vec<(String, Option<String>)>,
    /// The service names in `rest`.
    pub(super) services: Vec<String>,
}

impl ComposeArgs {
    pub(crate) fn parse(args: &[OsString]) -> Self {
        let mut line = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let arg = arg.to_string_lossy();
            if !arg.starts_with('-') {
                line.verb = arg.into_owned();
                break;
            }
            let (name, mut value) = split_option(&arg);
            if value.is_none() && WITH_VALUE.contains(&name.as_str()) {
                value = args.next().map(|value| value.to_string_lossy().into_owned());
            }
            line.options.push((name, value));
        }
        line.rest = args.cloned().collect();
        line.parse_rest();
        line
    }

    fn parse_rest(&mut self) {
        let is_run = ["run", "exec"].contains(&self.verb.as_str());
        let short_with_value = if is_run { "elpuvw" } else { "t" };
        let mut args = self.rest.iter().map(|arg| arg.to_string_lossy());
        while let Some(arg) = args.next() {
            let (name, value) = match arg.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (&*arg, None),
            };
            let mut next = || args.next().map(Cow::into_owned);
            if name.starts_with("--") {
                let takes_value = has_value(name);
                self.flags
                    .push((name.to_owned(), value.or_else(|| takes_value.then(next).flatten())));
            } else if let Some(letters) = arg.strip_prefix('-') {
                for (index, letter) in letters.char_indices() {
                    let rest = &letters[index + letter.len_utf8()..];
                    let value = match (short_with_value.contains(letter), rest) {
                        (true, "") => next(),
                        (true, _) => Some(rest.to_owned()),
                        (false, _) => rest.strip_prefix('=').map(str::to_owned),
                    };
                    let is_last = value.is_some();
                    self.flags.push((format!("-{letter}"), value));
                    if is_last {
                        break;
                    }
                }
            } else {
                // `scale` has SERVICE=NUMBER. What follows the service of `run` is the container's command.
                self.services.push(name.to_owned());
                if is_run {
                    return;
                }
            }
        }
    }

    /// The options before the verb, except those in `without`.
    pub(super) fn options_without(&self, without: &[&str]) -> Vec<String> {
        self.options
            .iter()
            .filter(|(name, _)| !without.contains(&name.as_str()))
            .map(|(name, value)| match value {
                Some(value) => format!("{name}={value}"),
                None => name.clone(),
            })
            .collect()
    }

    /// The first value of an option before the verb.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let (_, value) = self.options.iter().find(|(option, _)| option == name)?;
        value.as_deref()
    }

    /// Whether one of these options is on, before or after the verb. As in Docker Compose, the last
    /// mention of an option counts, under either of its names.
    pub(super) fn has_flag(&self, names: &[&str]) -> bool {
        names.iter().any(|name| {
            self.last(name).is_some_and(|value| has_value(name) || parse_bool(value) == Some(true))
        })
    }

    /// Whether Docker Compose is going to refuse the value of a boolean option, and therefore do nothing.
    pub(crate) fn has_invalid_boolean(&self) -> bool {
        self.options.iter().chain(&self.flags).any(|(name, value)| {
            BOOLEANS.split(' ').any(|known| known == self.long_name(name))
                && parse_bool(value.as_deref()).is_none()
        })
    }

    /// The value of the last option with this long name.
    fn last(&self, name: &str) -> Option<Option<&str>> {
        let mut all = self.options.iter().chain(&self.flags);
        all.rfind(|(option, _)| self.long_name(option) == name).map(|(_, value)| value.as_deref())
    }

    fn long_name<'a>(&self, name: &'a str) -> &'a str {
        match name {
            "-d" => "--detach",
            "-h" => "--help",
            "-v" if self.verb == "down" => "--volumes",
            _ => name,
        }
    }

    /// `None` without a limit.
    pub(super) fn wait_timeout(&self) -> Option<Duration> {
        let seconds = self.last("--wait-timeout")??.parse().ok()?;
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    pub(crate) fn asks_for_help(&self) -> bool {
        self.has_flag(&["--help"])
    }

    /// Whether this is an `up` that exits while its containers keep running.
    pub(crate) fn is_detached_up(&self) -> bool {
        self.verb == "up" && self.has_flag(&["--detach", "--wait", "--no-start"])
    }

    /// Whether this is an `up` that waits for its containers to be running or healthy.
    pub(crate) fn waits(&self) -> bool {
        self.verb == "up" && self.has_flag(&["--wait"]) && !self.has_flag(&["--dry-run"])
    }

    pub(crate) fn creates_containers(&self) -> bool {
        ["up", "create", "run", "scale", "watch"].contains(&self.verb.as_str())
    }
}

fn has_value(name: &str) -> bool {
    VERB_WITH_VALUE.split(' ').chain(WITH_VALUE).any(|known| known == name)
}

/// As Go's `strconv.ParseBool`. An option without a value is on.
fn parse_bool(value: Option<&str>) -> Option<bool> {
    match value {
        None | Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Some(true),
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Some(false),
        Some(_) => None,
    }
}

/// An option's long name, and its value if it is in the same argument.
fn split_option(arg: &str) -> (String, Option<String>) {
    for (short, long) in [("-f", FILE), ("-p", PROJECT)] {
        if let Some(value) = arg.strip_prefix(short) {
            let value = value.trim_prefix('=');
            return (long.to_owned(), (!value.is_empty()).then(|| value.to_owned()));
        }
    }
    match arg.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (arg.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> ComposeArgs {
        ComposeArgs::parse(&text.split_whitespace().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn options_before_the_verb_go_to_both_calls() {
        let line = line("-f a.yaml -fb.yaml --profile x --dry-run -p=shop --ansi=never up -d -p x");
        assert_eq!((line.verb.as_str(), line.rest.join(" ".as_ref())), ("up", "-d -p x".into()));
        let all =
            ["--file=a.yaml", "--file=b.yaml", "--profile=x", "--dry-run", "--project-name=shop"];
        assert_eq!(line.options_without(&[]), [&all[..], &["--ansi=never"]].concat());
        assert_eq!(
            line.options_without(&[FILE, PROJECT]),
            ["--profile=x", "--dry-run", "--ansi=never"]
        );
        assert_eq!((line.value(PROJECT), line.value(DIR)), (Some("shop"), None));
    }

    #[test]
    fn service_names_are_parsed_after_the_verb() {
        for (text, services, only_shows) in [
            ("up -d", "", false),
            ("up -d --attach db web", "web", false),
            ("up -dt 5 --scale db=2 --pull=never", "", false),
            ("up -t5 web db", "web db", false),
            ("scale db=2", "db", false),
            ("--dry-run up web", "web", true),
            ("up web --dry-run=true", "web", true),
            ("run --rm web rsync --dry-run db", "web", false),
            ("run -ite A=db -uroot --name db web -h", "web", false),
            ("exec --index 2 db psql -h db", "db", false),
            ("run --help", "", true),
        ] {
            let line = line(text);
            assert_eq!(line.services.join(" "), services, "{text}");
            assert_eq!(line.has_flag(&["--dry-run"]) || line.asks_for_help(), only_shows, "{text}");
        }
    }

    #[test]
    fn booleans_are_read_as_docker_compose_reads_them() {
        for (text, option, is_on) in [
            ("--dry-run=1 up", "--dry-run", true),
            ("up --dry-run=True", "--dry-run", true),
            ("--dry-run up --dry-run=f", "--dry-run", false),
            ("down -vt 0", "--volumes", true),
            ("down -v=false", "--volumes", false),
            ("down --volumes -v=0", "--volumes", false),
            ("down --remove-orphans", "--volumes", false),
            ("run -v a:b web", "--volumes", false),
            ("up -Vd=T", "--detach", true),
            ("up --attach=db", "--attach", true),
        ] {
            let line = line(text);
            assert_eq!(
                (line.has_flag(&[option]), line.has_invalid_boolean()),
                (is_on, false),
                "{text}"
            );
        }
        assert!(
            line("--dry-run=yes up").has_invalid_boolean()
                && line("down -v=").has_invalid_boolean()
        );
        let limits = ["--wait-timeout 7", "--wait-timeout=7", "--wait-timeout 0"]
            .map(|options| line(&format!("up {options}")).wait_timeout());
        assert_eq!(limits, [Some(Duration::from_secs(7)), Some(Duration::from_secs(7)), None]);
    }
}
