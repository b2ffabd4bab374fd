//! Resolves a project with `docker compose config`. Only Docker Compose can interpret its files and variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use keyhole_launcher::env_file::MAX_FILE_BYTES;
use keyhole_terminal::child::exit_code;
use keyhole_terminal::failure::Failure;
use keyhole_wire::file::read_file;
use serde_json::{Value, json};
use tokio::process::Command;
use yaml_rust2::{Yaml, YamlLoader};

use super::args::{ComposeArgs, DIR, FILE, PROJECT};
use crate::program::{self, MemoryFile};

/// The names under which Docker Compose looks for a project's main file and its override file.
const MAIN_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

const NO_COMPOSE: &str = "this needs the plugin 'docker compose' in version 2.24 or newer, and docker has none; \
     docker-compose 1.29, as in Debian 12, cannot replace it. Install docker-compose-plugin from Docker's repository, or \
     mount a plain volume with the driver keyhole, which works with 1.29: see 'Plain `docker compose`' in \
     docs/apps/compose.md";

/// Docker Compose has refused a project.
#[derive(Debug)]
pub(super) struct ComposeError {
    stderr: Vec<u8>,
    code: u8,
}

impl From<ComposeError> for Failure {
    /// Prints Docker Compose's error output.
    fn from(error: ComposeError) -> Self {
        let _ = io::stderr().write_all(&error.stderr);
        Self::exited(error.code)
    }
}

/// A command line of Docker Compose, whose files can be read several times.
#[derive(Debug)]
pub(crate) struct ComposeResolver {
    /// The options of docker that precede `compose`.
    docker_options: Vec<OsString>,
    pub(crate) command_line: ComposeArgs,
    /// The files that Docker Compose finds by itself. Empty if the line names files.
    discovered_files: Vec<String>,
    /// Keeps the copies open that `command_line` has in place of pipes.
    _copies: Vec<MemoryFile>,
}

impl ComposeResolver {
    pub(crate) fn new(
        docker_options: Vec<OsString>,
        mut command_line: ComposeArgs,
    ) -> Result<Self, Failure> {
        let mut copies = Vec::new();
        let first = command_line.value(FILE).map(str::to_owned);
        let files = command_line.options.iter_mut().filter(|(name, _)| name == FILE);
        for file in files.filter_map(|(_, value)| value.as_mut()) {
            let is_pipe = std::fs::metadata(&*file)
                .is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
            let copy = match file.as_str() {
                "-" => MemoryFile::new(io::stdin())?,
                path if is_pipe => MemoryFile::new(File::open(path).map_err(Failure::new)?)?,
                _ => continue,
            };
            *file = copy.path();
            copies.push(copy);
        }
        // The project directory defaults to that of the first file, which a copy would change.
        if let Some(first) = first
            && command_line.value(FILE) != Some(&first)
            && command_line.value(DIR).is_none()
        {
            let dir = Path::new(&first).with_file_name(".");
            command_line.options.push((DIR.to_owned(), Some(dir.display().to_string())));
        }
        Ok(Self { docker_options, command_line, discovered_files: Vec::new(), _copies: copies })
    }

    /// The command as it was typed.
    pub(crate) fn original_command(&self) -> Command {
        let mut command = program::docker();
        self.add_arguments(command.args(&self.docker_options), None);
        command
    }

    /// Appends `compose` and its arguments to a command. `extra_file` is loaded after the project's files.
    pub(crate) fn add_arguments(&self, command: &mut Command, extra_file: Option<&MemoryFile>) {
        self.add_options(command, extra_file);
        command.arg(&self.command_line.verb).args(&self.command_line.rest);
    }

    fn add_options(&self, command: &mut Command, extra_file: Option<&MemoryFile>) {
        command.arg("compose").args(self.command_line.options_without(&[]));
        if self.discovered_files.is_empty() {
            command.args(extra_file.map(|file| format!("{FILE}={}", file.path())));
            return;
        }
        // With an option, Docker Compose would no longer read the file `.env` of the current directory.
        let files: Vec<String> =
            self.discovered_files.iter().cloned().chain(extra_file.map(MemoryFile::path)).collect();
        command.env("COMPOSE_FILE", files.join("\n")).env("COMPOSE_PATH_SEPARATOR", "\n");
    }

    /// The output of `docker compose ARGS`.
    async fn capture(
        &self,
        extra_file: Option<&MemoryFile>,
        args: &[&str],
    ) -> Result<Result<String, ComposeError>, Failure> {
        let mut command = program::docker();
        self.add_options(command.args(&self.docker_options), extra_file);
        output(command.args(args)).await
    }

    /// The project with the services of all profiles, because the command may name any of them.
    pub(super) async fn full_config(&self) -> Result<Result<String, ComposeError>, Failure> {
        match self.capture(None, &["--profile=*", "config"]).await? {
            Ok(project) => Ok(Ok(project)),
            // A file of an unused profile may be missing.
            Err(_) => self.selected_config().await,
        }
    }

    /// The project with the services that the command names, and those that they need.
    pub(super) async fn selected_config(&self) -> Result<Result<String, ComposeError>, Failure> {
        let services = self.command_line.services.iter().map(String::as_str);
        self.capture(None, &["config"].into_iter().chain(services).collect::<Vec<_>>()).await
    }

    /// Finds the project's files, so that one can be added. `full_config` is the output of [`Self::full_config`].
    pub(super) async fn find_files(&mut self, full_config: &str) -> Result<(), Failure> {
        if self.command_line.value(FILE).is_some() {
            return Ok(());
        }
        self.discovered_files = self.listed_files().await?.unwrap_or_else(|| self.default_files());
        if !self.discovered_files.is_empty() {
            // They are the right files if they give the same project.
            let config = self.full_config().await?;
            if config.is_ok_and(|config| sorted_lines(&config) == sorted_lines(full_config)) {
                return Ok(());
            }
        }
        Err(Failure::new(
            "cannot determine which files Docker Compose reads for this project: specify them \
             with -f",
        ))
    }

    /// The project's files in their order, after [`Self::find_files`].
    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        let options = self.command_line.options.iter().filter(|(name, _)| name == FILE);
        options.flat_map(|(_, file)| file).chain(&self.discovered_files).map(Path::new)
    }

    /// The directory against which Docker Compose resolves relative paths.
    pub(super) fn project_dir(&self) -> PathBuf {
        match (self.command_line.value(DIR), self.files().next()) {
            (None, Some(first)) => absolute(&first.with_file_name(".")),
            _ => self.dir(),
        }
    }

    fn dir(&self) -> PathBuf {
        absolute(Path::new(self.command_line.value(DIR).unwrap_or(".")))
    }

    /// The files in the variable `COMPOSE_FILE`, which may be set in `.env`.
    async fn listed_files(&self) -> Result<Option<Vec<String>>, Failure> {
        let names = ["COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR"];
        if !self.may_have_variable("COMPOSE_FILE") {
            return Ok(None);
        }
        let config = self.probe(variable_probe(&names), &[PROJECT, "keyhole"]).await?;
        let [files, separator] =
            names.map(|name| probed_value(&config, name).filter(|value| !value.is_empty()));
        Ok(files.map(|files| {
            files.split(separator.as_deref().unwrap_or(":")).map(str::to_owned).collect()
        }))
    }

    /// Whether an option or a variable names the project, after [`Self::find_files`].
    pub(super) async fn has_given_name(&self) -> Result<bool, Failure> {
        const UNNAMED: &str = "keyhole-unnamed";
        if self.command_line.value(PROJECT).is_some() {
            return Ok(true);
        }
        // Only the variable overrides a name in a file.
        Ok(self.may_have_variable("COMPOSE_PROJECT_NAME")
            && self.probe(json!({"name": UNNAMED}), &[]).await?["name"] != UNNAMED)
    }

    /// Only Docker Compose can tell a value, but each question costs as much as a plain `up`.
    fn may_have_variable(&self, name: &str) -> bool {
        [name, "COMPOSE_ENV_FILES"].iter().any(|name| std::env::var_os(name).is_some())
            || self.command_line.value("--env-file").is_some()
            || [self.dir(), self.project_dir()]
                .iter()
                .any(|dir| may_mention(&dir.join(".env"), name))
    }

    /// Resolves `project` in place of the user's files, with their variables.
    async fn probe(&self, mut project: Value, options: &[&str]) -> Result<Value, Failure> {
        project["services"] = json!({"ask": {"image": "none"}});
        let project = MemoryFile::new(project.to_string().as_bytes())?;
        let mut command = program::docker();
        command.args(&self.docker_options).arg("compose");
        command.args(self.command_line.options_without(&[DIR, PROJECT, FILE])).args(options);
        command.arg(DIR).arg(self.project_dir()).args([FILE, &project.path(), "config"]);
        parse(&output(&mut command).await??)
    }

    /// The error for a machine that has no Docker Compose, or only its version 1.
    pub(crate) async fn missing_compose(&self) -> Option<Failure> {
        let mut command = program::docker();
        command.args(&self.docker_options).args(["compose", "version", "--short"]);
        let version = output(&mut command).await.ok()?;
        (!version.is_ok_and(|version| !version.starts_with("1.")))
            .then(|| Failure::command_not_found(NO_COMPOSE))
    }

    fn default_files(&self) -> Vec<String> {
        for dir in self.dir().ancestors() {
            if let Some(main) = first_existing(dir, &MAIN_FILES) {
                let mut files = vec![main];
                files.extend(first_existing(dir, &OVERRIDE_FILES));
                return files;
            }
        }
        Vec::new()
    }

    /// The values of those variables that are set, as in the file `.env` or in one of `--env-file`.
    pub(super) async fn variables(
        &self,
        names: &[&str],
    ) -> Result<BTreeMap<String, String>, Failure> {
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let probe = MemoryFile::new(variable_probe(names).to_string().as_bytes())?;
        let config = parse(&self.capture(Some(&probe), &["config"]).await??)?;
        let set = names
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), probed_value(&config, name)?)));
        Ok(set.collect())
    }
}

/// As in Docker Compose, the path keeps the links that the shell has followed, such as `current`.
fn absolute(path: &Path) -> PathBuf {
    let real = std::env::current_dir().unwrap_or_default();
    let typed = std::env::var_os("PWD").map(PathBuf::from);
    let typed = typed.filter(|dir| {
        dir.is_absolute() && dir.canonicalize().is_ok_and(|resolved| resolved == real)
    });
    typed.unwrap_or(real).join(path).components().collect()
}

/// A pipe is not read, because that could block, or take its text away from Docker Compose.
fn may_mention(file: &Path, name: &str) -> bool {
    if !file.is_file() {
        return file.exists();
    }
    let Ok(text) = read_file(file, MAX_FILE_BYTES) else { return true };
    text.windows(name.len()).any(|word| word == name.as_bytes())
}

fn first_existing(dir: &Path, names: &[&str]) -> Option<String> {
    let path = names.iter().map(|name| dir.join(name)).find(|path| path.exists())?;
    Some(path.display().to_string())
}

/// Some versions of Docker Compose print lists in a random order.
fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

/// A compose file that interpolates these variables: to `=VALUE` if set, and to nothing otherwise.
fn variable_probe(names: &[&str]) -> Value {
    let expressions =
        names.iter().map(|name| ((*name).to_owned(), format!("${{{name}+=}}${{{name}-}}")));
    json!({"x-keyhole": expressions.collect::<Value>()})
}

fn probed_value(config: &Value, name: &str) -> Option<String> {
    Some(config["x-keyhole"][name].as_str()?.strip_prefix('=')?.to_owned())
}

async fn output(command: &mut Command) -> Result<Result<String, ComposeError>, Failure> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(|error| program::spawn_error(&error))?;
    Ok(match exit_code(output.status) {
        0 => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        code => Err(ComposeError { stderr: output.stderr, code }),
    })
}

/// Reads what `docker compose config` prints. It cannot print every project as JSON.
pub(super) fn parse(text: &str) -> Result<Value, Failure> {
    // The library's error may quote the text, which has the containers' variables.
    let documents = YamlLoader::load_from_str(text).map_err(|error| {
        let line = error.marker().line();
        Failure::new(format!("cannot parse line {line} of the output of 'docker compose config'"))
    })?;
    Ok(documents.into_iter().next().map_or(Value::Null, yaml_to_json))
}

pub(super) fn yaml_to_json(yaml: Yaml) -> Value {
    match yaml {
        // Docker Compose prints each `$` twice, so that it can read its own output.
        Yaml::String(text) => text.replace("$$", "$").into(),
        Yaml::Integer(number) => number.into(),
        Yaml::Boolean(flag) => flag.into(),
        Yaml::Array(items) => items.into_iter().map(yaml_to_json).collect(),
        Yaml::Hash(entries) => entries
            .into_iter()
            .filter_map(|(key, value)| Some((key.into_string()?, yaml_to_json(value))))
            .collect(),
        Yaml::Real(text) => text.into(),
        Yaml::Alias(_) | Yaml::Null | Yaml::BadValue => Value::Null,
    }
}
