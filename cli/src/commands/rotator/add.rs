//! `keyhole rotator add`: sets up the rotation of a database's password on this machine.
//!
//! Invariant: everything is checked before the first change, and the command can be repeated until the
//! first credential is made.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step};
use keyhole_rotator::config;
use keyhole_rotator::sources::setup::{self, PostgresSetup};
use keyhole_wire::tls::certificate::key_and_csr;
use tonic::Code;

use super::RotatorFiles;
use super::cluster::OPERATOR;
use crate::client::bundle::{CredentialBundle, NewFile};
use crate::client::connection;
use crate::client::manager::{ManagerClient, about, object};
use crate::client::secrets::apply;
use crate::options::global::GlobalOptions;
use crate::options::host::ManagerAddress;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::value;

/// The service whose secrets the unit `keyhole-rotator` gets.
const SERVICE: &str = "rotator";
/// The label of a login that this command has made, with the name of the secret that it is for.
const LABEL: &str = "keyhole.rotator";
/// The lifetime of the rotator's certificates, which it renews by itself.
const CERTIFICATE_SECONDS: u64 = 90 * 24 * 60 * 60;

/// The servers for which this command writes the SQL.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Source {
    Postgres,
}

/// Arguments of `keyhole rotator add`.
#[derive(Debug, Args)]
pub(crate) struct RotatorAddArgs {
    /// Name of the secret that the programs get
    secret: SecretName,
    /// Kind of server; others need a section written by hand
    #[arg(long, value_enum)]
    source: Source,
    /// Where programs reach the server; several with commas
    #[arg(long = "host", value_name = "HOST[:PORT]")]
    server: String,
    /// Address of the manager: unix:///PATH or tcp://HOST:PORT
    // With its id, this takes the place of the global option, whose long name is needed above.
    #[arg(id = "host", short = 'H', hide_env = true, env = "KEYHOLE_HOST", value_name = "URL")]
    _manager: Option<ManagerAddress>,
    /// The role that the programs use today
    #[arg(long, value_name = "ROLE")]
    like: String,
    /// Name of the database [default: that of the role]
    #[arg(long, value_name = "NAME")]
    dbname: Option<String>,
    /// Time between two rotations
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Give the programs a URL in place of a service file
    #[arg(long)]
    url: bool,
    /// Require TLS: require, verify-ca or verify-full
    #[arg(long, value_name = "MODE")]
    sslmode: Option<String>,
    /// Path of the server's CA on all machines
    #[arg(long, value_name = "FILE")]
    sslrootcert: Option<String>,
    /// Leave the login of the old role as it is
    #[arg(long)]
    keep_login: bool,
    /// Replace the value of a secret that exists
    #[arg(long)]
    adopt: bool,
    #[command(flatten)]
    files: RotatorFiles,
}

impl RotatorAddArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        value::protect_process()?;
        let admin = format!("rotator-{}", self.secret);
        admin.parse::<SecretName>().map_err(Failure::usage)?;
        let mut manager = ManagerClient::connect(global).await?;
        let node = connection::node(&global.node_socket)
            .await?
            .node_status(v1::NodeStatusRequest {})
            .await?
            .into_inner();
        let (added, setup) = self.plan(&Path::new(&node.mount).join(&admin))?;
        self.check_names(&mut manager, &admin).await?;

        let operator = self.files.operator.clone().unwrap_or_else(|| OPERATOR.into());
        let hostname = manager.api.inspect_node(object(&node.id)).await?.into_inner().hostname;
        for folder in [&operator, &self.files.file].into_iter().filter_map(|path| path.parent()) {
            if !folder.as_os_str().is_empty() && !folder.exists() {
                create_for_all(folder, std::fs::create_dir_all(folder), 0o755)?;
            }
        }
        self.extend_operator(&mut manager, &operator, &hostname).await?;
        let labels = [(LABEL.to_owned(), self.secret.to_string())].into();
        let request = v1::ApplySecretsRequest { labels, ..Default::default() };
        apply(&mut manager, [Ok((admin.clone(), setup.login))], request).await?;
        grant(&mut manager, &admin, &hostname).await?;
        if self.adopt {
            let step = Some(Step::Begin(Begin { adopt: true }));
            manager
                .api
                .rotate_at_source(v1::RotateAtSourceRequest {
                    secret: self.secret.to_string(),
                    step,
                })
                .await?;
        }
        if !self.files.file.exists() {
            create_for_all(&self.files.file, std::fs::write(&self.files.file, ""), 0o644)?;
        }
        let append = std::fs::File::options().append(true).open(&self.files.file);
        append
            .and_then(|mut file| file.write_all(added.as_bytes()))
            .map_err(|error| unwritten(&self.files.file, &error))?;
        console.print(&setup.sql)?;
        if self.keeps_login() {
            console.note(&format!("The role {} keeps its password, also after 'rotate --now'. 'keyhole status' names it until you end it.", self.like));
        }
        console.note(&format!(
            "The rotator has its login {admin}, and [{}] is in {}. Let an administrator run this SQL, and no earlier one. Then type:",
            self.secret,
            self.files.file.display()
        ));
        console.note("keyhole rotator check && systemctl enable keyhole-rotator && systemctl restart keyhole-rotator");
        Ok(())
    }

    /// The programs of an adopted secret need their login until they have the first credential.
    fn keeps_login(&self) -> bool {
        self.keep_login || self.adopt
    }

    /// The text that the rotator's file lacks, and the SQL.
    fn plan(&self, admin: &Path) -> Result<(String, PostgresSetup), Failure> {
        let Source::Postgres = self.source;
        if self.sslrootcert.as_ref().is_some_and(|path| !path.starts_with('/') && path != "system")
        {
            return Err(Failure::usage(
                "--sslrootcert is relative, but each program has its own folder: begin it with /",
            ));
        }
        let settings = [
            ("source", Some("postgres".into())),
            ("host", Some(self.server.as_str().into())),
            ("dbname", Some(self.dbname.as_ref().unwrap_or(&self.like).as_str().into())),
            ("roles", Some(setup::roles_like(&self.like).to_vec().into())),
            ("old-role", Some(self.like.as_str().into())),
            ("admin", Some(admin.display().to_string().into())),
            ("every", Some(every(self.every).into())),
            ("format", self.url.then(|| "url".into())),
            ("sslmode", self.sslmode.as_deref().map(toml::Value::from)),
            ("sslrootcert", self.sslrootcert.as_deref().map(toml::Value::from)),
        ];
        let lines: String = settings
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key} = {}\n", value?)))
            .collect();
        let name = self.secret.as_str();
        let text = if name.contains('.') {
            format!("[\"{name}\"]\n{lines}")
        } else {
            format!("[{name}]\n{lines}")
        };
        let file = self.files.file.display();
        let parse = |text: &str| {
            config::parse(text)
                .map(|all| all.secrets)
                .map_err(|why| Failure::new(format!("{file}{why}")))
        };
        let before = match std::fs::read_to_string(&self.files.file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| Failure::new(format!("cannot read {file}: {error}")))?,
        };
        let added = match parse(&before)?.remove(&self.secret) {
            None if before.is_empty() => text,
            None => format!("\n{text}"),
            Some(there) if Some(&there) == parse(&text)?.get(&self.secret) => String::new(),
            Some(_) => {
                return Err(Failure::new(format!(
                    "{file} has another section [{name}]: edit or remove it"
                )));
            }
        };
        let section = parse(&(before + &added))?.remove(&self.secret);
        let section =
            section.ok_or_else(|| Failure::new(format!("cannot add [{name}] to {file}")))?;
        if let Some(conflict) = section.conflict {
            return Err(Failure::new(conflict));
        }
        Ok((
            added,
            setup::postgres(section.settings, &self.like, self.keeps_login())
                .map_err(Failure::usage)?,
        ))
    }

    /// Refuses to replace what works, or what is somebody else's.
    async fn check_names(&self, manager: &mut ManagerClient, admin: &str) -> Result<(), Failure> {
        let name = self.secret.as_str();
        let secrets = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
        let find = |name: &str| secrets.iter().find(|secret| secret.name == name);
        let rotations =
            manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations;
        let why = match rotations.iter().find(|rotation| rotation.name == name) {
            Some(rotation) if !rotation.credentials.is_empty() => {
                format!(
                    "a rotator makes secret {name} already: edit its section, or choose another name"
                )
            }
            None if find(name).is_some() && !self.adopt => {
                format!(
                    "secret {name} exists, and its programs would get another kind of value: choose another name, or add --adopt"
                )
            }
            _ if find(admin).is_some_and(|secret| !secret.labels.contains_key(LABEL)) => {
                format!(
                    "secret {admin} exists, and the rotator needs this name for its login: choose another name than {name}"
                )
            }
            _ => return Ok(()),
        };
        Err(Failure::new(why).about(name))
    }

    /// Gives this machine's rotator an operator that may rotate the secret. A scope cannot change, so an
    /// operator with too small a one is replaced.
    async fn extend_operator(
        &self,
        manager: &mut ManagerClient,
        path: &Path,
        hostname: &str,
    ) -> Result<(), Failure> {
        let old = path.exists().then(|| CredentialBundle::read(path)).transpose()?;
        let all = manager.api.list_operators(v1::ListRequest {}).await?.into_inner().operators;
        let known = old.as_ref().and_then(|old| all.iter().find(|operator| operator.id == old.id));
        let secret = self.secret.to_string();
        match known {
            Some(known) if known.secrets.is_empty() || known.secrets.contains(&secret) => {
                return Ok(());
            }
            Some(known) if known.role() != v1::OperatorRole::Rotator => {
                let why = format!(
                    "{} has operator {}, who is no rotator: name another file with --operator",
                    path.display(),
                    known.name
                );
                return Err(Failure::new(why));
            }
            _ => {}
        }
        let is_free = |name: &String| all.iter().all(|it| it.name != *name || Some(it) == known);
        let names = old
            .iter()
            .map(|old| old.operator.clone())
            .chain([SERVICE.to_owned(), format!("{SERVICE}@{hostname}")]);
        let name = names.into_iter().find(is_free).ok_or_else(|| {
            Failure::new(format!("operator {SERVICE}@{hostname} exists, but {} does not have it: remove the operator", path.display()))
        })?;
        let mut secrets = old.as_ref().map(|old| old.secrets.clone()).unwrap_or_default();
        secrets.extend((!secrets.contains(&secret)).then_some(secret));
        let file = old.is_none().then(|| NewFile::create(path)).transpose()?;
        let (key, csr) = key_and_csr().map_err(Failure::new)?;
        if let Some(known) = known {
            manager.api.remove_operator(object(&known.id)).await?;
        }
        let request = v1::CreateOperatorRequest {
            name: name.clone(),
            role: v1::OperatorRole::Rotator.into(),
            secrets,
            services: known.map(|known| known.services.clone()).unwrap_or_default(),
            seconds: known.map_or(CERTIFICATE_SECONDS, |known| known.seconds),
            csr: csr.into(),
            recipients: Vec::new(),
        };
        let mut bundle = CredentialBundle::new(
            manager.api.create_operator(request).await.map_err(about(&name))?.get_ref(),
            &key,
        );
        old.iter().for_each(|old| bundle.follow(old));
        match file {
            Some(mut file) => file.write(&bundle).map(|()| file.keep()),
            None => bundle.replace(path),
        }
    }
}

/// Gives the service of the rotator a login. A new service runs only on this machine.
async fn grant(manager: &mut ManagerClient, admin: &str, hostname: &str) -> Result<(), Failure> {
    // Only the rotator's task sees the file, and its user has another id on each machine.
    let grants =
        vec![v1::GrantInput { source: admin.to_owned(), mode: 0o444, ..Default::default() }];
    match manager.api.inspect_service(object(SERVICE)).await {
        Ok(found)
            if found
                .get_ref()
                .spec
                .iter()
                .flat_map(|it| &it.grants)
                .any(|it| it.secret_name == admin) => {}
        Ok(_) => {
            let request = v1::UpdateServiceRequest {
                service: SERVICE.to_owned(),
                secret_add: grants,
                ..Default::default()
            };
            manager.api.update_service(request).await?;
        }
        Err(status) if status.code() == Code::NotFound => {
            let constraints = vec![format!("node.hostname=={hostname}")];
            let request = v1::CreateServiceRequest {
                name: SERVICE.to_owned(),
                grants,
                constraints,
                ..Default::default()
            };
            manager.api.create_service(request).await?;
        }
        Err(status) => return Err(status.into()),
    }
    Ok(())
}

/// The library would write 30 days as `30days`, and 60 as months, days, hours and minutes.
fn every(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(24 * 60 * 60, 'd'), (60 * 60, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

/// The rotator's own user has to read what this command has `created`, whatever the umask is.
fn create_for_all(path: &Path, created: std::io::Result<()>, mode: u32) -> Result<(), Failure> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
    created
        .and_then(|()| std::fs::set_permissions(path, mode))
        .map_err(|error| unwritten(path, &error))
}

fn unwritten(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("cannot write {}: {error}", path.display()))
}
