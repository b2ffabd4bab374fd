//! `keyhole docker compose`: Docker Compose with Keyhole's secrets.
//!
//! Docker Compose resolves the project's files. In the result, each service gets a Keyhole volume in place
//! of its secrets, and Docker Compose continues with that.
//!
//! Invariant: no file is written, and the value of a secret goes only to the manager.

mod line;
mod model;
mod values;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::Stdio;
use std::time::Duration;

use keyhole_proto::v1;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::time::{Instant, sleep};

use super::client;
use super::grants::{Access, Pending, Service, access};
use super::words::Words;
use crate::child::Signals;
use crate::console::Console;
use crate::failure::Failure;
use crate::global::Global;
use crate::operator::secret::apply::{Change, apply};
use crate::operator::secret::remove::{lost_rollbacks, remove};
use crate::operator::{ManagerClient, object};
use line::{FILE, FOLDER, Line, PROJECT};
use model::Project;

/// The label with the project's name. Docker Compose gives it to all that it makes.
const LABEL: &str = "com.docker.compose.project";
/// How long the tasks of removed containers may take to end.
const END: Duration = Duration::from_secs(5);
/// How often these tasks are looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `docker compose`. `words` has everything that was typed after `keyhole docker`; its verb is
/// `compose`.
pub(super) async fn run(
    words: Words,
    global: &Global,
    console: &mut Console,
) -> Result<(), Failure> {
    let mut line = Line::parse(words.rest.get(1..).unwrap_or_default());
    let makes_containers = ["up", "create", "run", "scale", "watch"].contains(&line.verb.as_str());
    if !makes_containers && line.verb != "down" {
        return Err(client::plain(words.all()));
    }
    let mut stdin = None;
    if line.reads_stdin() {
        // Docker Compose reads the files several times.
        let (file, path) = in_memory(|file| io::copy(&mut io::stdin(), file).map(drop))?;
        line.replace_stdin(path);
        stdin = Some(file);
    }
    let compose = Compose { engine: words.to_engine(), line, _stdin: stdin };
    match makes_containers {
        true => compose.start(global, console).await,
        false => compose.down(global, console).await,
    }
}

/// A command for Docker Compose.
struct Compose {
    /// The options of docker before the word `compose`.
    engine: Vec<OsString>,
    line: Line,
    /// Keeps the file open that `line` has in place of standard input.
    _stdin: Option<File>,
}

impl Compose {
    /// A docker command with these words after the options about the engine.
    fn docker<S: Into<OsString>>(&self, words: impl IntoIterator<Item = S>) -> Vec<OsString> {
        self.engine.iter().cloned().chain(words.into_iter().map(Into::into)).collect()
    }

    /// The command with these options before the verb.
    fn command(&self, options: Vec<String>) -> Vec<OsString> {
        let mut words = self.docker(["compose".to_owned()].into_iter().chain(options));
        words.push(self.line.verb.clone().into());
        words.extend(self.line.rest.iter().cloned());
        words
    }

    /// The command as it was typed.
    fn typed(&self) -> Vec<OsString> {
        self.command(self.line.options(&[]))
    }

    /// Resolves the project's files. `None` if Docker Compose refuses them. `named` selects services, and
    /// what they depend on.
    async fn resolve(
        &self,
        profiles: &[&str],
        named: &[String],
    ) -> Result<Option<Project>, Failure> {
        let mut command = client::docker();
        command.args(&self.engine).arg("compose").args(self.line.options(&[])).args(profiles);
        command.args(["config", "--format=json"]).args(named).stdin(Stdio::null());
        let output = command.output().await.map_err(|error| client::missing(&error))?;
        if !output.status.success() {
            return Ok(None);
        }
        if !profiles.is_empty() {
            // The warnings are about the files. Docker Compose does not read them again.
            let _ = io::stderr().write_all(&output.stderr);
        }
        Project::read(&output.stdout).map(Some)
    }

    /// The project with the services of all profiles, because the command may name any of them.
    async fn project(&self) -> Result<Option<Project>, Failure> {
        match self.resolve(&["--profile=*"], &[]).await? {
            Some(project) => Ok(Some(project)),
            // A profile that is not used may lack a file.
            None => self.resolve(&[], &[]).await,
        }
    }

    /// Runs a command that makes containers.
    async fn start(&self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        let Some(project) = self.project().await? else {
            // Docker Compose says what is wrong.
            return Err(client::plain(self.typed()));
        };
        if project.services.is_empty() {
            return Err(client::plain(self.typed()));
        }
        let changes = match self.line.only_shows(&project.all) {
            true => Vec::new(),
            false => self.grant(&project, global, console).await?,
        };
        let (_file, path) =
            in_memory(|file| serde_json::to_writer(file, &project.model).map_err(Into::into))?;
        let mut options = self.line.options(&[FILE, FOLDER, PROJECT]);
        options.extend([format!("{FILE}={path}"), format!("{PROJECT}={}", project.name)]);
        options.push(format!("{FOLDER}={}", self.line.folder().display()));
        let command = self.command(options);
        // Only these two replace containers, which may need their old files until then.
        if changes.is_empty() || !["up", "create"].contains(&self.line.verb.as_str()) {
            return Err(client::plain(command));
        }
        let mut signals = Signals::take()?;
        client::run_to_end(client::docker().args(command), &mut signals).await?;
        let mut manager = ManagerClient::connect(global).await?;
        for change in changes {
            change.finish(&mut manager).await?;
        }
        Ok(())
    }

    /// Gives the values to Keyhole, and the secrets to the services that the command starts. Returns the
    /// changes that take files away.
    async fn grant(
        &self,
        project: &Project,
        global: &Global,
        console: &mut Console,
    ) -> Result<Vec<Pending>, Failure> {
        let named = self.line.services(&project.all);
        let chosen = match named.is_empty() && !project.has_profiles {
            true => None,
            false => self.resolve(&[], &named).await?,
        };
        let Project { services, secrets, name, .. } = chosen.as_ref().unwrap_or(project);
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let mut manager = ManagerClient::connect(global).await?;
        let there = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
        for secret in secrets {
            let is_there = there.iter().any(|it| it.name == secret.name);
            if secret.external && !is_there {
                let name = &secret.name;
                let error = format!(
                    "secret {name} not found: create it with 'keyhole secret create {name} FILE'"
                );
                return Err(Failure::new(error).about(name));
            }
            if secret.external {
                continue;
            }
            // `down -v` removes the secrets with this label. One that was there before does not get it.
            let label = (!is_there).then(|| (LABEL.to_owned(), name.clone()));
            let value = [Ok((secret.name.clone(), self.value(secret).await?))];
            for applied in apply(&mut manager, value, label.into_iter().collect(), 0, true).await? {
                if applied.change != Change::Nothing {
                    console.hint(&format!("Secret {applied}"));
                }
            }
        }
        let mut changes = Vec::new();
        for service in services {
            let grants = service.grants.clone();
            let service = of_project(service.keyhole.as_str(), name);
            // A compose file says nothing about machines, so only an operator can have done so.
            let hostnames = service.find(&mut manager).await?.map(|found| access(&found).hostnames);
            let wanted = Access { grants, hostnames: hostnames.unwrap_or_default() };
            let change = service.grant(&mut manager, wanted).await?;
            if !change.is_finished() {
                changes.push(change);
            }
        }
        Ok(changes)
    }

    /// Removes the project's containers, then its services in Keyhole, and with `-v` also its secrets.
    async fn down(&self, global: &Global, console: &mut Console) -> Result<(), Failure> {
        let project = self.project().await?;
        let name = project.as_ref().map(|it| it.name.clone());
        // Without files, Docker Compose only needs the name.
        let name = name
            .or_else(|| self.line.value(PROJECT).map(str::to_owned))
            .or_else(|| std::env::var("COMPOSE_PROJECT_NAME").ok());
        let (Some(name), false) = (name, self.line.only_shows(&BTreeSet::new())) else {
            return Err(client::plain(self.typed()));
        };
        let mut signals = Signals::take()?;
        client::run_to_end(client::docker().args(self.typed()), &mut signals).await?;
        let volumes = self.volumes(&name).await?;
        if volumes.is_empty() && project.is_none_or(|it| it.services.is_empty()) {
            return Ok(());
        }
        if !volumes.is_empty() {
            // The engine keeps a volume that a container has, for example after `down SERVICE`.
            let mut remove = client::docker();
            remove.args(self.docker(["volume", "rm"])).args(&volumes);
            remove.stdout(Stdio::null()).stderr(Stdio::null());
            remove.status().await.map_err(|error| client::missing(&error))?;
        }
        let used = self.volumes(&name).await?;
        let mut manager = ManagerClient::connect(global).await?;
        let services = manager.api.list_services(v1::ListRequest {}).await?.into_inner().services;
        let is_ours = |service: &v1::ServiceInfo| {
            let labels = service.spec.as_ref().map(|spec| &spec.labels);
            labels.and_then(|it| it.get(LABEL)) == Some(&name)
        };
        for service in services.into_iter().filter(is_ours) {
            if used.contains(&model::volume(&service.name)) {
                continue;
            }
            match has_ended(&mut manager, &service.name).await? {
                true => of_project(&service.name, &name).remove(&mut manager).await?,
                false => console.warn(&format!(
                    "service {} stays in Keyhole, because it still has tasks; see 'keyhole service ps {0}'",
                    service.name
                )),
            }
        }
        if self.line.removes_volumes() {
            remove_secrets(&mut manager, &name, console).await?;
        }
        Ok(())
    }

    /// The Keyhole volumes of a project.
    async fn volumes(&self, project: &str) -> Result<Vec<String>, Failure> {
        let label = format!("label={LABEL}={project}");
        let words = ["volume", "ls", "-q", "--filter", "driver=keyhole", "--filter", &label];
        let names = client::ask(&self.docker(words)).await?;
        Ok(names.lines().map(str::to_owned).collect())
    }
}

/// The Keyhole service for a service of this project.
fn of_project(service: &str, project: &str) -> Service {
    Service { name: service.to_owned(), label: (LABEL, project.to_owned()) }
}

/// Waits until a service has no tasks. Returns whether this is so: containers on other machines may
/// belong to a project with the same name.
async fn has_ended(manager: &mut ManagerClient, service: &str) -> Result<bool, Failure> {
    let end = Instant::now() + END;
    while manager.api.inspect_service(object(service)).await?.into_inner().running > 0 {
        if Instant::now() > end {
            return Ok(false);
        }
        sleep(LOOK_INTERVAL).await;
    }
    Ok(true)
}

/// Removes the secrets that `up` has created for this project.
async fn remove_secrets(
    manager: &mut ManagerClient,
    project: &str,
    console: &mut Console,
) -> Result<(), Failure> {
    let secrets = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
    for secret in secrets.iter().filter(|it| it.labels.get(LABEL).is_some_and(|it| it == project)) {
        match remove(manager, &secret.name).await {
            Ok(removed) => {
                lost_rollbacks(&removed).iter().for_each(|warning| console.warn(warning))
            }
            Err(error) => console.warn(&error.to_string()),
        }
    }
    Ok(())
}

/// Makes a file that exists only in memory. The docker command inherits it, and finds it at the returned
/// path as long as the file is open here.
fn in_memory(write: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(File, String), Failure> {
    let made = memfd_create("compose", MemfdFlags::empty()).map_err(io::Error::from);
    let written = made.map(File::from).and_then(|mut file| write(&mut file).map(|()| file));
    let file = written.map_err(|error| {
        Failure::new(format!("cannot keep the project's description in memory: {error}"))
    })?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok((file, path))
}
