//! `keyhole service apply` and `export`: services from a file, and the file from services.

use crate::consent::ConsentOptions;
use crate::reactions::{Run, announce};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about, object_request};
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::{MAX_REQUEST_BYTES, rotator};
use keyhole_proto::v1::{self, list_objects_request::Detail};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::prompt::send_confirmed;
use keyhole_wire::file::read_file;
use prost::Message;

use super::file::{self, ServiceFile};
use crate::secret::WaitOptions;

/// The size limit of a file, all of whose changes are committed in one Raft entry.
const MAX_FILE_BYTES: usize = MAX_REQUEST_BYTES;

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
    /// Names or ids [default: all services except Keyhole's own, 'rotator']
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
        let v1::ServicesApplied { items, revision, fault, reactions } =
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

        announce(console, &reactions, if dry_run { Run::Dry } else { Run::Real("keyhole status") });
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
        let bytes = read_file(path, MAX_FILE_BYTES).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => {
                Failure::new(format!("{name} is too large: {}; split it", size_limit()))
            }
            _ => Failure::new(format!("cannot read {name}: {error}")),
        })?;
        let file =
            file::parse(&bytes).map_err(|reason| Failure::new(format!("{name}, {reason}")))?;
        if !fits_request(&file) {
            return Err(Failure::new(format!("{name} is too large: {}; split it", size_limit())));
        }
        Ok(file)
    }
}

fn size_limit() -> String {
    format!("the services of one file may take {} MiB, as text and when sent", MAX_FILE_BYTES >> 20)
}

/// A request repeats the name of a secret as its target, so it can be larger than its file.
fn fits_request(file: &ServiceFile) -> bool {
    /// The framing of one service.
    const FRAME_BYTES: usize = 5;
    /// The other fields of the request.
    const SPARE_BYTES: usize = 1024;
    let bytes = file.services.iter().map(|service| service.encoded_len() + FRAME_BYTES);
    bytes.sum::<usize>() + SPARE_BYTES <= MAX_REQUEST_BYTES
}

/// Whether `service apply` would refuse this export for its size. Parsing is needed only near the limit.
fn is_too_large(text: &str) -> bool {
    text.len() > MAX_FILE_BYTES
        || (text.len() > MAX_FILE_BYTES / 3
            && file::parse(text.as_bytes()).is_ok_and(|file| !fits_request(&file)))
}

impl ServiceExportArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut manager = ManagerClient::connect(global).await?;
        // Of the other services, only the labels matter.
        let detail = if self.services.is_empty() { Detail::Full } else { Detail::Summary };
        let request = v1::ListObjectsRequest { detail: detail.into(), ..Default::default() };
        let all_services = manager.api.list_services(request).await?.into_inner().services;
        let mut services = Vec::new();
        if self.services.is_empty() {
            // Applying a copy would revoke the logins that `rotator add` has granted since.
            let exported = all_services.iter().filter(|service| service.name != rotator::SERVICE);
            services.extend(exported.cloned());
        }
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
        let text = file::write(services, &all_services).map_err(Failure::new)?;
        if is_too_large(&text) {
            console.warn(&format!(
                "'service apply' will refuse this export, because {}; export the services by name, \
                 into several files",
                size_limit()
            ));
        }
        console.print(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_is_too_large_if_its_request_is() {
        let secrets = Vec::from_iter((0..1_000).map(|number| format!("{number:064}")));
        let export = |services| {
            String::from_iter(
                (0..services).map(|name| format!("[services.s{name}]\nsecrets = {secrets:?}\n")),
            )
        };
        assert!(!is_too_large(&export(50)));
        let text = export(70);
        assert!(text.len() < MAX_FILE_BYTES && is_too_large(&text));
    }
}
