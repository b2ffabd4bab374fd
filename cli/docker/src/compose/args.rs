//! Parses the arguments after `keyhole docker compose`: options, a verb, and the verb's arguments.

use std::ffi::OsString;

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

/// A command line of Docker Compose.
#[derive(Debug, Default)]
pub(crate) struct ComposeArgs {
    /// The options before the verb, by their long names.
    pub(super) options: Vec<(String, Option<String>)>,
    pub(crate) verb: String,
    /// The arguments after the verb.
    pub(super) rest: Vec<OsString>,
    /// The options in `rest`, without their values. `-dt` is `-d` and `-t`.
    flags: Vec<String>,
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
            let mut takes_next = false;
            if arg.starts_with("--") {
                takes_next = VERB_WITH_VALUE.split(' ').chain(WITH_VALUE).any(|known| known == arg);
                let name = arg.split('=').next().unwrap_or_default();
                let has_value = VERB_WITH_VALUE.split(' ').any(|known| known == name);
                self.flags
                    .push(if has_value { name } else { arg.trim_end_matches("=true") }.to_owned());
            } else if let Some(letters) = arg.strip_prefix('-') {
                for (index, letter) in letters.char_indices() {
                    self.flags.push(format!("-{letter}"));
                    if letter == '=' || short_with_value.contains(letter) {
                        takes_next = index + 1 == letters.len();
                        break;
                    }
                }
            } else {
                // `scale` has SERVICE=NUMBER. What follows the service of `run` is the container's command.
                self.services.extend(arg.split('=').next().map(str::to_owned));
                if is_run {
                    return;
                }
            }
            if takes_next {
                args.next();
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

    /// Whether one of these options without a value is given, before or after the verb.
    pub(super) fn has_flag(&self, names: &[&str]) -> bool {
        let before = self
            .options
            .iter()
            .filter(|(_, value)| value.as_deref().is_none_or(|value| value == "true"));
        before.map(|(name, _)| name).chain(&self.flags).any(|flag| names.contains(&flag.as_str()))
    }

    pub(crate) fn asks_for_help(&self) -> bool {
        self.has_flag(&["--help", "-h"])
    }

    /// Whether this is an `up` that exits while its containers keep running.
    pub(super) fn is_detached_up(&self) -> bool {
        self.verb == "up" && self.has_flag(&["-d", "--detach", "--wait", "--no-start"])
    }

    /// Whether this is an `up` that waits for its containers to be running or healthy.
    pub(crate) fn waits(&self) -> bool {
        self.verb == "up" && self.has_flag(&["--wait"]) && !self.has_flag(&["--dry-run"])
    }

    pub(crate) fn creates_containers(&self) -> bool {
        ["up", "create", "run", "scale", "watch"].contains(&self.verb.as_str())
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
        assert!(
            line("down -vt 0").has_flag(&["-v"])
                && !line("down --remove-orphans").has_flag(&["-v"])
        );
    }
}
