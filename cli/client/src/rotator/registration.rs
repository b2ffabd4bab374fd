//! Gives this machine's rotator what a database needs: a login of its own, and the right to rotate the secret.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use keyhole_domain::SecretName;
pub use keyhole_domain::rotator::{LABEL, SERVICE};
use keyhole_proto::v1;
use keyhole_rotator::sources::setup::Setup;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_wire::tls::certificate::key_and_csr;
use tokio::process::Command;
use tonic::Code;

use super::sections::write_error;
use crate::bundle::{CredentialBundle, NewCredentialsFile};
use crate::connection;
use crate::manager::{ManagerClient, failure_about, object_request};
use crate::options::global::GlobalOptions;
use crate::secrets::{apply, remove};

/// The lifetime of the rotator's certificates, which it renews by itself.
const CERTIFICATE_SECONDS: u64 = 90 * 24 * 60 * 60;

/// One secret that the rotator of this machine rotates.
pub struct Registration {
    pub secret: SecretName,
    node_socket: PathBuf,
    /// The name of the secret with the rotator's own login.
    pub login: String,
    /// Where the rotator reads that secret.
    pub login_path: PathBuf,
    pub hostname: String,
    pub node_id: String,
    /// Whether a host name constraint would not admit this node.
    pub needs_id: bool,
}

impl Registration {
    /// Looks up this machine's node, and changes nothing.
    pub async fn new(
        global: &GlobalOptions,
        manager: &mut ManagerClient,
        secret: &SecretName,
    ) -> Result<Self, Failure> {
        let login = format!("rotator-{secret}");
        login.parse::<SecretName>().map_err(Failure::usage)?;
        let mut node = connection::node(&global.node_socket).await?;
        let node = node.node_status(v1::NodeStatusRequest {}).await?.into_inner();
        let info = manager.api.inspect_node(object_request(&node.id)).await?.into_inner();
        Ok(Self {
            secret: secret.clone(),
            node_socket: global.node_socket.clone(),
            login_path: Path::new(&node.mount).join(&login),
            login,
            hostname: info.hostname,
            node_id: node.id,
            needs_id: info.is_restricted || info.is_name_withheld,
        })
    }

    /// Admits only this machine.
    pub fn constraint(&self) -> String {
        if self.needs_id {
            format!("node.id=={}", self.node_id)
        } else {
            format!("node.hostname=={}", self.hostname)
        }
    }

    /// The command prefix that runs a program with the rotator's secrets.
    pub fn task_prefix(&self) -> Vec<OsString> {
        let mut prefix =
            vec!["/proc/self/exe".into(), "--node-socket".into(), self.node_socket.clone().into()];
        prefix.extend(["run", "--service", SERVICE, "--"].map(OsString::from));
        prefix
    }

    /// The login for the SQL of `setup`. If the rotator has one for the same user, the SQL gets its password.
    pub async fn login_for(
        &self,
        manager: &mut ManagerClient,
        setup: &mut Setup,
    ) -> Result<SecretBytes, Failure> {
        match manager.api.inspect_secret(object_request(&self.login)).await {
            Ok(_) => grant(manager, &self.login, self.constraint()).await?,
            Err(status) if status.code() == Code::NotFound => {
                return setup.login().map_err(Failure::new);
            }
            Err(status) => return Err(status.into()),
        }
        // Only a task can read a value.
        let task = self.task_prefix();
        let mut output = Command::new(&task[0])
            .args(&task[1..])
            .arg("cat")
            .arg(&self.login_path)
            .output()
            .await
            .map_err(Failure::new)?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(Failure::new(format!(
                "cannot read the rotator's login {}: {}",
                self.login,
                reason.trim()
            )));
        }
        let stored = SecretBytes::copy_and_wipe(&mut output.stdout).map_err(Failure::new)?;
        if setup.reuse_password(&stored) { Ok(stored) } else { setup.login().map_err(Failure::new) }
    }

    /// Stores the login with these labels, and grants the rotator its permissions. Idempotent.
    pub async fn store(
        &self,
        manager: &mut ManagerClient,
        operator: &Path,
        login: &SecretBytes,
        mut labels: BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        extend_operator(&self.secret, manager, operator, &self.hostname).await?;
        labels.insert(LABEL.to_owned(), self.secret.to_string());
        let request = v1::ApplySecretsRequest { labels, ..Default::default() };
        apply(manager, [Ok((self.login.clone(), login))], request).await?;
        grant(manager, &self.login, self.constraint()).await
    }

    pub async fn remove_login(
        &self,
        manager: &mut ManagerClient,
        login: &v1::SecretInfo,
    ) -> Result<(), Failure> {
        self.withdraw_login(manager, login).await?;
        remove(manager, &self.login, false).await.map(drop)
    }

    /// Takes the login away from the rotator, but keeps it.
    pub async fn withdraw_login(
        &self,
        manager: &mut ManagerClient,
        login: &v1::SecretInfo,
    ) -> Result<(), Failure> {
        if login.services.iter().any(|service| service == SERVICE) {
            let secret_rm = vec![self.login.clone()];
            let request = v1::UpdateServiceRequest {
                service: SERVICE.to_owned(),
                secret_rm,
                ..Default::default()
            };
            manager.api.update_service(request).await?;
        }
        Ok(())
    }
}

/// Gives this machine's rotator an operator that may rotate the secret. A scope cannot change, so an
/// operator whose scope is too narrow is replaced.
async fn extend_operator(
    secret: &SecretName,
    manager: &mut ManagerClient,
    path: &Path,
    hostname: &str,
) -> Result<(), Failure> {
    let old = if path.exists() { Some(CredentialBundle::read(path)?) } else { None };
    let operators = manager.api.list_operators(v1::ListRequest {}).await?.into_inner().operators;
    let registered =
        old.as_ref().and_then(|old| operators.iter().find(|operator| operator.id == old.id));
    let secret = secret.to_string();
    match registered {
        Some(registered)
            if registered.secrets.is_empty() || registered.secrets.contains(&secret) =>
        {
            return Ok(());
        }
        Some(registered) if registered.role() != v1::OperatorRole::Rotator => {
            let reason = format!(
                "{} belongs to operator {}, which does not have the rotator role: choose another \
                 file with --operator",
                path.display(),
                registered.name
            );
            return Err(Failure::new(reason));
        }
        _ => {}
    }

    let free_name = old
        .iter()
        .map(|old| old.operator.clone())
        .chain([SERVICE.to_owned(), format!("{SERVICE}@{hostname}")])
        .find(|name| {
            operators.iter().all(|other| other.name != *name || Some(other) == registered)
        });
    let Some(name) = free_name else {
        return Err(Failure::new(format!(
            "operator {SERVICE}@{hostname} exists, but its credentials are not in {}: remove it \
             with 'keyhole operator rm {SERVICE}@{hostname}'",
            path.display()
        )));
    };

    let mut secrets = old.as_ref().map(|old| old.secrets.clone()).unwrap_or_default();
    if !secrets.contains(&secret) {
        secrets.push(secret);
    }
    // A restored `/etc` has the link into the rotator's directory, but not the file there.
    if old.is_none() && path.is_symlink() {
        std::fs::remove_file(path).map_err(|error| write_error(path, &error))?;
    }
    let file = if old.is_none() { Some(NewCredentialsFile::create(path)?) } else { None };
    let (key, csr) = key_and_csr().map_err(Failure::new)?;
    if let Some(registered) = registered {
        manager.api.remove_operator(object_request(&registered.id)).await?;
    }
    let request = v1::CreateOperatorRequest {
        replaces: None,
        access_seconds: None,
        name: name.clone(),
        role: v1::OperatorRole::Rotator.into(),
        secrets,
        services: registered.map(|registered| registered.services.clone()).unwrap_or_default(),
        seconds: registered.map_or(CERTIFICATE_SECONDS, |registered| registered.seconds),
        csr: csr.into(),
        recipients: Vec::new(),
        pods: None,
        login: None,
    };
    let issued = manager.api.create_operator(request).await.map_err(failure_about(&name))?;

    let mut bundle = CredentialBundle::new(issued.get_ref(), &key);
    if let Some(old) = &old {
        bundle.inherit_settings(old);
    }
    match file {
        Some(mut file) => file.write(&bundle).map(|()| file.keep()),
        None => bundle.replace(path),
    }
}

/// Grants a login to the rotator's service. A new service is constrained to this machine.
async fn grant(
    manager: &mut ManagerClient,
    login: &str,
    constraint: String,
) -> Result<(), Failure> {
    // Only the rotator's task sees the file, and its user has another id on each machine.
    let grants =
        vec![v1::GrantInput { source: login.to_owned(), mode: 0o444, ..Default::default() }];
    match manager.api.inspect_service(object_request(SERVICE)).await {
        Ok(service) => {
            let spec = service.into_inner().spec.unwrap_or_default();
            if spec.grants.iter().any(|grant| grant.secret_name == login) {
                return Ok(());
            }
            let request = v1::UpdateServiceRequest {
                service: SERVICE.to_owned(),
                secret_add: grants,
                ..Default::default()
            };
            manager.api.update_service(request).await?;
        }
        Err(status) if status.code() == Code::NotFound => {
            let constraints = vec![constraint];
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
