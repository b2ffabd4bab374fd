//! `keyhole rotator add`: sets up the rotation of a database's password on this machine.
//!
//! Invariant: everything is checked before the first change, and the command can be repeated at any time.
//! It then keeps the rotator's password, so the SQL of every call works.

use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::ManagerAddress;
use keyhole_client::rotator::registration::{LABEL, Registration};
use keyhole_client::rotator::{OPERATOR_FILE, sections};
use keyhole_domain::{SecretName, decode_text};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step};
use keyhole_rotator::config::{self, Section};
use keyhole_rotator::sources::setup::{self, Dialect, Setup, SetupMode};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;
use keyhole_terminal::value;
use keyhole_wire::file::read_file;

use super::RotatorFiles;

/// The servers for which this command writes the SQL.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Source {
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
}

/// Arguments of `keyhole rotator add`.
#[derive(Debug, Args)]
pub(crate) struct RotatorAddArgs {
    /// Name of the secret that applications will read
    secret: SecretName,
    /// Type of database; use mysql for MariaDB
    #[arg(long, value_enum)]
    source: Source,
    /// Database addresses for applications, separated by commas
    #[arg(long = "host", value_name = "HOST[:PORT]")]
    server: String,
    /// Database addresses for the rotator [default: same as --host]
    #[arg(long, value_name = "HOST[:PORT]")]
    rotator_host: Option<String>,
    /// Address of the manager: unix:///PATH or tcp://HOST:PORT
    // With its id, this takes the place of the global option, whose long name is needed above.
    #[arg(id = "host", short = 'H', hide_env = true, env = "KEYHOLE_HOST", value_name = "URL")]
    _manager: Option<ManagerAddress>,
    /// Existing database role whose privileges the new roles get
    #[arg(long, value_name = "ROLE")]
    like: String,
    /// Name of the database [default: same as --like]
    #[arg(long, value_name = "NAME")]
    dbname: Option<String>,
    /// Time between rotations
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_duration)]
    every: Duration,
    /// Local time of day for rotations
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Store the credential as JSON, for fields and templates
    #[arg(long, conflicts_with = "url")]
    json: bool,
    /// Store the credential as a URL instead of a service file
    #[arg(long)]
    url: bool,
    /// CA certificate with which the rotator verifies the server [default: the machine's CAs]
    #[arg(long, value_name = "FILE")]
    rotator_ca: Option<String>,
    /// TLS for the rotator and the applications: verify-full, verify-ca, require or disable
    #[arg(long, value_name = "MODE")]
    sslmode: Option<String>,
    /// Path of the server's CA certificate on the machines of the applications, too
    #[arg(long, value_name = "FILE")]
    sslrootcert: Option<String>,
    /// Do not disable the login of the existing role
    #[arg(long)]
    keep_login: bool,
    /// Take over an existing secret, and replace its value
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
        let mut manager = ManagerClient::connect(global).await?;
        let registration = Registration::new(global, &mut manager, &self.secret).await?;
        let admin = &registration.login;
        let (added, mut setup) = self.plan(&registration.login_path, console)?;
        let has_section = added.is_empty();
        let is_rotated = self.check_names(&mut manager, admin, has_section).await?;
        let login = registration.login_for(&mut manager, &mut setup).await?;

        let operator = self.files.operator.clone().unwrap_or_else(|| OPERATOR_FILE.into());
        sections::create_parent(&operator)?;
        sections::create_parent(&self.files.file)?;
        registration.store(&mut manager, &operator, &login, [].into()).await?;
        if self.adopt {
            let step = Some(Step::Begin(Begin { adopt: true }));
            let request = v1::RotateAtSourceRequest { secret: self.secret.to_string(), step };
            manager.api.rotate_at_source(request).await?;
        }
        sections::append(&self.files.file, &added)?;

        console.print(&setup.sql().map_err(Failure::new)?)?;
        if self.keeps_login() {
            console.note(&format!(
                "The role {} keeps its password, even after 'rotate --now'. 'keyhole status' \
                 reports the role until you disable its login.",
                self.like
            ));
        }
        console.note(&format!(
            "Configured [{}] in {}. The rotator's login is in the secret {admin}.",
            self.secret,
            self.files.file.display()
        ));
        console.note("Have a database administrator run this SQL. Then run:");
        // A recreated database fails the check until the rotator has given it a password.
        let check = if is_rotated {
            ""
        } else {
            "keyhole rotator check && systemctl enable keyhole-rotator && "
        };
        console.note(&format!("  {check}systemctl restart keyhole-rotator"));
        Ok(())
    }

    /// Whether the old role keeps its login. The programs of an adopted secret need
    /// it until they have the first credential.
    fn keeps_login(&self) -> bool {
        self.keep_login || self.adopt
    }

    /// A remote server is verified, unless the options say how, or that it is not.
    fn rotator_ca(&self) -> Option<&str> {
        let is_remote = setup::has_remote_address(&self.server)
            || self.rotator_host.as_deref().is_some_and(setup::has_remote_address);
        let is_decided = self.sslrootcert.is_some()
            || matches!(self.sslmode.as_deref(), Some("require" | "disable"));
        self.rotator_ca.as_deref().or((is_remote && !is_decided).then_some(setup::SYSTEM_CAS))
    }

    /// The configuration section that these options describe.
    fn section_text(&self, dialect: Dialect, admin: &Path, rotator_ca: Option<&str>) -> String {
        let settings = [
            ("source", Some(dialect.source_name().into())),
            ("host", Some(self.server.as_str().into())),
            ("rotator-host", self.rotator_host.as_deref().map(toml::Value::from)),
            ("dbname", Some(self.dbname.as_ref().unwrap_or(&self.like).as_str().into())),
            ("roles", Some(setup::alternating_role_names(&self.like).to_vec().into())),
            ("old-role", Some(self.like.as_str().into())),
            ("admin", Some(admin.display().to_string().into())),
            ("every", Some(sections::format_interval(self.every).into())),
            ("format", self.url.then(|| "url".into())),
            ("format", self.json.then(|| "json".into())),
            ("at", self.at.as_deref().map(toml::Value::from)),
            ("sslmode", self.sslmode.as_deref().map(toml::Value::from)),
            ("sslrootcert", self.sslrootcert.as_deref().map(toml::Value::from)),
            ("rotator-ca", rotator_ca.map(toml::Value::from)),
        ];
        sections::format_section(&self.secret, &settings)
    }

    /// Returns the text to append to the rotator's file, and the setup that generates the SQL.
    fn plan(&self, admin: &Path, console: &mut Console) -> Result<(String, Setup), Failure> {
        let dialect = match self.source {
            Source::Postgres => Dialect::Postgres,
            Source::Mysql => Dialect::Mysql,
        };
        for (option, path) in [("sslrootcert", &self.sslrootcert), ("rotator-ca", &self.rotator_ca)]
        {
            if path.as_ref().is_some_and(|path| !path.starts_with('/') && path != setup::SYSTEM_CAS)
            {
                return Err(Failure::usage(format!(
                    "--{option} must be an absolute path, because it is used in other directories"
                )));
            }
        }

        let name = self.secret.as_str();
        let text = self.section_text(dialect, admin, self.rotator_ca());
        let file = self.files.file.display();
        let parse = |text: &str| {
            config::parse(text)
                .map(|parsed| parsed.secrets)
                .map_err(|reason| Failure::new(format!("{file}{reason}")))
        };
        let bytes = match read_file(&self.files.file, config::MAX_CONFIG_BYTES) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new().into(),
            read => read.map_err(|error| Failure::new(format!("cannot read {file}: {error}")))?,
        };
        let before =
            decode_text(&bytes).map_err(|error| Failure::new(format!("{file}, {error}")))?;
        let added = match parse(before)?.remove(&self.secret) {
            None if before.is_empty() => text,
            None => format!("\n{text}"),
            Some(existing)
                if parse(&text)?.values().all(|wanted| has_same_roles(wanted, &existing)) =>
            {
                // A default does not count as a different setting.
                if !before.contains(&self.section_text(dialect, admin, self.rotator_ca.as_deref()))
                {
                    console.warn(&format!(
                        "[{name}] already exists in {file} with different settings, which were \
                         kept; to change them, edit the file"
                    ));
                }
                String::new()
            }
            Some(_) => {
                return Err(Failure::new(format!(
                    "{file} already has a section [{name}] with a different source, roles or \
                     admin; edit or remove that section"
                )));
            }
        };

        let section = parse(&format!("{before}{added}"))?
            .remove(&self.secret)
            .ok_or_else(|| Failure::new(format!("cannot add [{name}] to {file}")))?;
        if let Some(conflict) = section.conflict {
            return Err(Failure::new(conflict));
        }
        let mode = if self.keeps_login() { SetupMode::KeepLogin } else { SetupMode::RevokeLogin };
        let setup =
            Setup::new(dialect, mode, section.settings, &self.like).map_err(Failure::usage)?;
        Ok((added, setup))
    }

    /// Refuses to replace a working rotation or an unrelated secret. Returns whether the secret has had a credential.
    async fn check_names(
        &self,
        manager: &mut ManagerClient,
        admin: &str,
        has_section: bool,
    ) -> Result<bool, Failure> {
        let name = self.secret.as_str();
        let secrets =
            manager.api.list_secrets(v1::ListObjectsRequest::default()).await?.into_inner().secrets;
        let find = |name: &str| secrets.iter().find(|secret| secret.name == name);
        let rotations =
            manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations;
        let rotation = rotations.iter().find(|rotation| rotation.name == name);
        let is_rotated = rotation.is_some_and(|rotation| !rotation.credentials.is_empty());

        let reason = if is_rotated && !has_section {
            format!(
                "secret {name} is already rotated, but is not configured in this file; run the \
                 command on its rotator's machine, or choose another name"
            )
        } else if rotation.is_none() && find(name).is_some() && !self.adopt {
            format!(
                "secret {name} already exists, and rotation may change the format of its value; \
                 choose another name, or add --adopt to replace the value"
            )
        } else if find(admin).is_some_and(|secret| !secret.labels.contains_key(LABEL)) {
            format!(
                "secret {admin} already exists, but the rotator needs that name for its own \
                 login; choose a name other than {name}"
            )
        } else {
            return Ok(is_rotated);
        };
        Err(Failure::new(reason).about(name))
    }
}

fn has_same_roles(first: &Section, second: &Section) -> bool {
    first.source == second.source
        && ["roles", "admin"]
            .into_iter()
            .all(|key| first.settings.get(key) == second.settings.get(key))
}
