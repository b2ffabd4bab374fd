//! Finds `--secret` among the options of `docker run` and `docker create`, which do not know it.

use std::ffi::OsString;

use keyhole_terminal::failure::Failure;

/// The options without a value. All others consume the next argument, and the first positional is the image.
const FLAGS: &str = "--detach --disable-content-trust --help --init --interactive --no-healthcheck \
    --oom-kill-disable --privileged --publish-all --quiet --read-only --rm --sig-proxy --tty --use-api-socket";
const SHORT_FLAGS: [char; 5] = ['d', 'i', 'P', 'q', 't'];

/// Removes each `--secret` from the arguments, which begin with the verb, and returns the values.
pub(super) fn take_secrets(args: &mut Vec<OsString>) -> Result<Vec<String>, Failure> {
    let mut secrets = Vec::new();
    let verb_index = match args.first() {
        Some(noun) if noun == "container" => 1,
        _ => 0,
    };
    if args.get(verb_index).is_none_or(|verb| verb != "run" && verb != "create") {
        return Ok(secrets);
    }
    let mut rest = args.split_off(verb_index + 1).into_iter();
    while let Some(arg) = rest.next() {
        let text = arg.to_string_lossy().into_owned();
        if let Some(secret) = text.strip_prefix("--secret=") {
            secrets.push(secret.to_owned());
        } else if text == "--secret" {
            let secret =
                rest.next().ok_or_else(|| Failure::usage("--secret needs the name of a secret"))?;
            secrets.push(secret.to_string_lossy().into_owned());
        } else {
            args.push(arg);
            if text == "--" || !text.starts_with('-') {
                break;
            }
            if takes_next(&text) {
                args.extend(rest.next());
            }
        }
    }
    args.extend(rest);
    Ok(secrets)
}

fn takes_next(option: &str) -> bool {
    if option.starts_with("--") {
        !option.contains('=') && !FLAGS.split(' ').any(|flag| flag == option)
    } else {
        option[1..].trim_start_matches(SHORT_FLAGS).len() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_before_the_image_count() {
        for (line, rest, secrets) in [
            (
                "run --rm --secret a -it --secret=b app --secret c",
                "run --rm -it app --secret c",
                "a b",
            ),
            (
                "container create -te A -p80 --name x --secret a app",
                "container create -te A -p80 --name x app",
                "a",
            ),
            ("run -l --secret app", "run -l --secret app", ""),
            ("service create --secret a app", "service create --secret a app", ""),
        ] {
            let mut args = line.split(' ').map(OsString::from).collect();
            assert_eq!(take_secrets(&mut args).unwrap().join(" "), secrets, "{line}");
            assert_eq!(args.join(" ".as_ref()), rest);
        }
    }
}
