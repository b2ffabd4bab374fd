//! The rotator's commands for sections that sync from an external store.

use keyhole_client::manager::ManagerClient;
use keyhole_client::secrets::{item_values, seal};
use keyhole_domain::SectionName;
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::{Step, Write, WriteAll};
use keyhole_rotator::config::StoreSection;
use keyhole_rotator::source::SourcePaths;
use keyhole_rotator::stores::run::{RunPurpose, StoreManagers, StoreRun};
use keyhole_rotator::stores::sync;
use keyhole_rotator::stores::walk::NamedItem;
use keyhole_rotator::work::{ManagerError, REPORT_INTERVAL};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_wire::seal::InputPurpose;
use tokio::sync::watch;
use tonic::{Code, Status};

use super::cluster::RotatorClient;
use crate::commands::manager::sandbox::is_unsandboxed;

async fn send(manager: &mut ManagerClient, step: Step) -> Result<v1::FollowStoreReply, Status> {
    Ok(manager.api.follow_store(v1::FollowStoreRequest { step: Some(step) }).await?.into_inner())
}

impl StoreManagers for RotatorClient {
    async fn known_items(&self, section: &SectionName) -> Result<Vec<v1::KnownItem>, ManagerError> {
        self.call(async |manager| Ok(send(manager, Step::Known(section.to_string())).await?.known))
            .await
    }

    async fn write_items(
        &self,
        writes: &[Write],
        items: &[NamedItem],
    ) -> Result<Option<v1::FollowStoreReply>, ManagerError> {
        self.call(async |manager| {
            let recipient = manager.seal_recipient().await.map_err(unavailable)?;
            let mut writes = writes.to_vec();
            for (write, item) in writes.iter_mut().zip(items) {
                write.fields = seal(&recipient, InputPurpose::Apply, item_values(item))
                    .map_err(unavailable)?;
            }
            match send(manager, Step::WriteAll(WriteAll { items: writes })).await {
                Err(status) if status.code() == Code::Aborted => Ok(None),
                response => response.map(Some),
            }
        })
        .await
    }
}

fn unavailable(failure: impl std::fmt::Display) -> Status {
    Status::unavailable(failure.to_string())
}

/// Syncs from a store, and reports the status to the managers.
pub(super) async fn sync(cluster: &RotatorClient, section: &StoreSection) {
    let (report, mut reports) = watch::channel(v1::SectionReport {
        section: section.name.to_string(),
        store: format!("{} {}", section.store_id(), section.address()),
        every_seconds: section.every.as_secs(),
        is_unsandboxed: is_unsandboxed(),
        ..Default::default()
    });
    let send_reports = async {
        loop {
            let step = Step::Report(reports.borrow_and_update().clone());
            if let Err(reason) = cluster.call(async |manager| send(manager, step).await).await {
                tracing::debug!(section = %section.name, why = %reason, "cannot report to the managers");
            }
            let _changed_or_due = tokio::time::timeout(REPORT_INTERVAL, reports.changed()).await;
        }
    };
    let sources = SourcePaths::default();
    tokio::join!(sync::sync_loop(cluster, &sources, section, &report), send_reports);
}

/// Checks a store's section and prints the findings. Returns whether there were no problems.
pub(super) async fn check(
    cluster: &RotatorClient,
    section: &StoreSection,
    adopt: bool,
    items: &[String],
    console: &mut Console,
) -> Result<bool, Failure> {
    let name = section.name.to_string();
    let purpose = if adopt { RunPurpose::Adopt } else { RunPurpose::Check };
    let sources = SourcePaths::default().interactive();
    let problems = match StoreRun::run_once(cluster, &sources, section, purpose, items).await {
        Ok(run) => {
            for secret in &run.changed {
                if adopt {
                    console.line(&format!("{}: version {}", secret.name, secret.version))?;
                }
                for warning in &secret.warnings {
                    console.warn(warning);
                }
            }
            for warning in &run.walk.warnings {
                console.warn(&format!("{name}: {warning}"));
            }
            if run.walk.problems.is_empty() {
                let secrets = if run.secret_count == 1 { "secret" } else { "secrets" };
                console.line(&format!(
                    "{name}: ok, {} {secrets} in {}",
                    run.secret_count,
                    section.store_id()
                ))?;
            }
            for id in &run.blocking_templates {
                console.warn(&format!(
                    "{name}: a template blocks a change; see 'keyhole secret inspect {id}'"
                ));
            }
            run.walk.problems
        }
        Err(reason) => vec![reason],
    };
    for reason in &problems {
        console.report(&Failure::new(format!("{name}: {reason}")).about(&name), 1);
    }
    if !problems.is_empty() {
        console.quote(&sources.take_stderr_lines());
    }
    Ok(problems.is_empty())
}
