//! `keyhole service apply` and `export`: services from a file, and the file from services.

use crate::consent::ConsentOptions;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;

use super::file::{self, ServiceFile};
use crate::secret::WaitOptions;

/// The size limit of a file, all of whose changes are committed in one Raft entry.
const MAX_FILE_BYTES: usize = 1 << 20;

/// Arguments of `keyhole service apply`.
#[derive(Debug, Args)]
#[command(mut_arg("wait", WaitOptions::without_read))]
pub struct ServiceApplyArgs {
    /// File with the services, or - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Remove services that this file created but no longer lists; the file must set 'name'
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    consent: ConsentOptions,
    /// Only show the difference
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

/// Arguments of `keyhole service export`.
#[derive(Debug, Args)]
pub struct ServiceExportArgs {
    /// Names or ids [default: all services]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

impl ServiceApplyArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        self.wait.reject_read()?;
        let ServiceFile { name, services, lines } = self.read()?;
        let owner = name.unwrap_or_default();
        let mut manager = ManagerClient::connect(global).await?;
        let Self { prune, dry_run, .. } = self;
        let request = v1::ApplyServicesRequest { services, owner, prune, dry_run, consent: None };
        let send = async |consent| {
            let request = v1::ApplyServicesRequest { consent, ..request.clone() };
            Ok(manager.api.apply_services(request).await?.into_inner())
        };
        let v1::ServicesApplied { items, revision, fault } =
            send_confirmed(console, self.consent.into(), send).await?;
        if let Some(v1::services_applied::Fault { service, grant, why: reason }) = fault {
            let (service_line, grant_lines) =
                lines.get(service as usize).cloned().unwrap_or_default();
            let line =
                grant.and_then(|index| grant_lines.get(index as usize)).unwrap_or(&service_line);
            return Err(Failure::new(format!(
                "{}, line {line}: {reason}; no service was changed",
                self.file.display()
            )));
        }

        for item in &items {
            let would = if self.dry_run && item.change != "unchanged" { "would be " } else { "" };
            console.line(&format!("{}: {would}{}", item.name, item.change))?;
            item.differences.iter().try_for_each(|text| console.line(&format!("  {text}")))?;
            item.warnings.iter().for_each(|text| console.warn(text));
        }

        if revision.is_none() {
            return Ok(());
        }
        let changed = items.into_iter().filter(|item| item.change != "unchanged");
        let services = changed.map(|item| item.name).collect();
        self.wait.run_for_services(&mut manager, console, revision, services).await
    }

    fn read(&self) -> Result<ServiceFile, Failure> {
        let name = self.file.display();
        let path = if self.file == Path::new("-") { Path::new("/dev/stdin") } else { &self.file };
        let mut bytes = Vec::new();
        let len = std::fs::File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| Failure::new(format!("cannot read {name}: {error}")))?;
        if len > MAX_FILE_BYTES {
            return Err(Failure::new(format!(
                "{name} is larger than {} MiB; split it",
                MAX_FILE_BYTES >> 20
            )));
        }
        file::parse(&bytes).map_err(|reason| Failure::new(format!("{name}, {reason}")))
    }
}

impl ServiceExportArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        let all_services =
            manager.api.list_services(v1::ListRequest {}).await?.into_inner().services;
        let mut services = if self.services.is_empty() { all_services.clone() } else { Vec::new() };
        for name in &self.services {
            services.push(
                manager
                    .api
                    .inspect_service(object_request(name))
                    .await
                    .map_err(failure_about(name))?
                    .into_inner(),
            );
        }
        console.print(&file::write(services, &all_services).map_err(Failure::new)?)
    }
}
