//! `keyhole man`: writes a manual page for each command, with the same text as its `--help`.

use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_mangen::Man;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;

/// Examples at the end of `keyhole man --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    keyhole man /usr/local/share/man/man1     # then: man keyhole-secret-rotate\n  \
    keyhole man . && man ./keyhole.1";

/// Arguments of `keyhole man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Directory for the manual pages
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl ManArgs {
    /// Writes the pages of all commands and prints the paths of the files.
    pub(crate) fn run(self, command: Command, console: &mut Console) -> Result<(), Failure> {
        let Self { dir } = self;
        let write_error = |path: &Path, error: std::io::Error| {
            Failure::new(format!("cannot write manual pages to {}: {error}", path.display()))
        };
        std::fs::create_dir_all(&dir).map_err(|error| write_error(&dir, error))?;
        for page in pages(command) {
            let file = dir.join(&page.file);
            std::fs::write(&file, &page.text).map_err(|error| write_error(&file, error))?;
            console.line(&file.display().to_string())?;
        }
        Ok(())
    }
}

struct Page {
    file: String,
    text: Vec<u8>,
}

fn pages(command: Command) -> Vec<Page> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let mut pages = Vec::new();
    add_pages(&command, &mut pages);
    pages
}

fn add_pages(command: &Command, pages: &mut Vec<Page>) {
    let man = Man::new(command.clone());
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    let version = env!("CARGO_PKG_VERSION");
    // Leave out the date, so that the same version always gives the same pages.
    let title = format!(".TH \"{name}\" \"1\" \"\" \"keyhole {version}\" \"Keyhole\"\n");
    let mut text = title.into_bytes();
    // Ignore the results here: writing to memory cannot fail.
    let _ = man
        .render_name_section(&mut text)
        .and_then(|()| man.render_synopsis_section(&mut text))
        .and_then(|()| man.render_description_section(&mut text))
        .and_then(|()| man.render_options_section(&mut text));
    if command.has_subcommands() {
        let _ = man.render_subcommands_section(&mut text);
    }
    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    text.extend(examples_section(&examples).bytes());
    pages.push(Page { file: man.get_filename(), text });
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        add_pages(sub, pages);
    }
}

/// The section with the examples. It has the same lines as the help.
fn examples_section(text: &str) -> String {
    let text = text.trim_prefix("Examples:\n");
    if text.is_empty() {
        return String::new();
    }
    let lines = text.lines().map(|line| {
        let line = line.replace('\\', "\\e").replace('-', "\\-");
        // The formatter would read a dot or a quote at the beginning of a line as a command.
        if line.starts_with(['.', '\'']) { format!("\\&{line}\n") } else { format!("{line}\n") }
    });
    format!(".SH EXAMPLES\n.nf\n{}.fi\n", lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::parse::args::Cli;

    #[test]
    fn every_command_has_a_page_with_its_examples() {
        let pages = pages(Cli::command());
        let text = |file: &str| {
            let page = pages.iter().find(|page| page.file == file);
            let page = page.unwrap_or_else(|| panic!("no page {file}"));
            String::from_utf8(page.text.clone()).unwrap()
        };
        let rotate = text("keyhole-secret-rotate.1");
        for part in [
            ".TH \"keyhole-secret-rotate\" \"1\" \"\" \"keyhole ",
            "CA certificate of the cluster",
            "keyhole\\-secret\\-rotate \\- Replace the value of existing secrets",
            "\\-\\-wait\\-timeout",
            ".SH EXAMPLES\n.nf\n  keyhole secret rotate db_password ./new_password\n",
        ] {
            assert!(rotate.contains(part), "{part}\n{rotate}");
        }
        assert!(text("keyhole.1").contains("keyhole\\-secret(1)"));
        assert!(pages.iter().all(|page| !page.file.contains("worker")), "what is hidden stays so");
        assert!(pages.len() > 30, "{}", pages.len());
    }

    #[test]
    fn examples_are_escaped_for_roff() {
        assert_eq!(
            examples_section("Examples:\n  a -b\n.x\n'y \\t"),
            ".SH EXAMPLES\n.nf\n  a \\-b\n\\&.x\n\\&'y \\et\n.fi\n"
        );
        assert_eq!(examples_section(""), "");
    }
}
