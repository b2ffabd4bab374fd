//! Runs a query on this manager's own audit log.

use std::io;
use std::time::Duration;

use keyhole_audit::{
    AccessRow, ChangeRow, DeliverySnapshot, ExposedRow, Gap, Missing, Query, QueryFilter,
    QueryResult, ReadRow, SecretNames,
};
use keyhole_evidence::is_any_version_active;
use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::{Scope, State, local_author};
use tonic::Status;

use super::gap;
use crate::audit::{self, AuditFiles};
use crate::authz::AuthorizedCaller;
use crate::manager::Manager;
use crate::status::{internal, invalid};

/// How long the lines of applied changes may take to reach the file.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a query needs from the state, all read at one log index.
enum QueryInput {
    Changes,
    Reads(SecretNames),
    Unused(SecretNames),
    Exposed(DeliverySnapshot),
    Access(DeliverySnapshot),
    Tail,
}

pub(crate) async fn query_local(
    manager: &Manager,
    by: &AuthorizedCaller,
    request: &v1::AuditQuestion,
    scope: &Scope,
) -> Result<v1::AuditAnswer, Status> {
    let _permit = manager.audit_scans.acquire().await;
    let (index, query, input) = manager.view(by, |state| {
        let query = Query::new(state, filter_in(request), scope.clone());
        prepare(state, request).map(|input| (state.index(), query, input))
    })?;
    let is_written = manager.wait_applied(by, index, WRITE_TIMEOUT).await
        && manager.audit.write_error().is_none();
    let files = AuditFiles(manager.audit.dir().into());
    let mut answer = match input {
        QueryInput::Changes => {
            answer_out(spawn_scan(move || query.changes(&files)).await?, change_row)
        }
        QueryInput::Reads(names) => {
            answer_out(spawn_scan(move || query.reads(&files, &names)).await?, read_row)
        }
        QueryInput::Unused(names) => {
            answer_out(spawn_scan(move || query.used_grants(&files, &names)).await?, read_row)
        }
        QueryInput::Access(present) => {
            answer_out(spawn_scan(move || query.lost_access(&files, present)).await?, access_row)
        }
        QueryInput::Exposed(present) => {
            let scan = move || query.exposed(&files, present).map(|answer| (query, answer));
            let (query, QueryResult { found, mut gaps, is_subject_known: is_known }) =
                spawn_scan(scan).await?;
            manager.view(by, |state| {
                let mut notes = found.notes(state, scope);
                let operator_created_at = found.operator_created_at();
                let found = found.rows(state, &query, &mut gaps);
                // A scope hides the operators who have done nothing in it.
                if scope.is_limited() && found.is_empty() {
                    notes.clear();
                }
                let answer =
                    answer_out(QueryResult { found, gaps, is_subject_known: is_known }, |row| {
                        exposed_row(state, row)
                    });
                v1::AuditAnswer { notes, operator_created_at, ..answer }
            })
        }
        QueryInput::Tail => {
            let request = request.clone();
            let scope = scope.clone();
            spawn_scan(move || audit::tail(&files.0, &request, &scope)).await?
        }
    };
    if !is_written {
        answer.gaps.push(gap(Gap::ALWAYS, "cannot write its latest audit events"));
    }
    Ok(answer)
}

fn prepare(state: &State, request: &v1::AuditQuestion) -> Result<QueryInput, Status> {
    Ok(match request.kind() {
        AuditKind::Changes => QueryInput::Changes,
        AuditKind::Reads => QueryInput::Reads(SecretNames::from_state(state)),
        AuditKind::Unused => QueryInput::Unused(SecretNames::from_state(state)),
        AuditKind::Exposed => QueryInput::Exposed(DeliverySnapshot::from_state(
            state,
            non_empty(&request.service).as_deref(),
        )),
        AuditKind::Access => QueryInput::Access(DeliverySnapshot::from_state(state, None)),
        AuditKind::Tail => QueryInput::Tail,
        AuditKind::Unspecified => {
            return Err(invalid("this manager does not support this query; upgrade it"));
        }
    })
}

async fn spawn_scan<T: Send + 'static>(
    scan: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(scan)
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| internal("cannot read the audit log", error))
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn filter_in(request: &v1::AuditQuestion) -> QueryFilter {
    QueryFilter {
        since: request.since,
        until: (request.until != 0).then_some(request.until),
        secret: non_empty(&request.secret),
        secret_id: non_empty(&request.secret_id),
        present_secret_id: None,
        service: non_empty(&request.service),
        node: non_empty(&request.node),
        actor: non_empty(&request.actor),
    }
}

fn answer_out<R>(answer: QueryResult<Vec<R>>, row: impl Fn(R) -> v1::AuditRow) -> v1::AuditAnswer {
    let gaps = answer.gaps.iter().map(|found| v1::AuditGap {
        only_changes: found.missing == Missing::Changes,
        ..gap(found.until, found.reason)
    });
    v1::AuditAnswer {
        gaps: gaps.collect(),
        rows: answer.found.into_iter().map(row).collect(),
        is_known: answer.is_subject_known,
        is_from_events: true,
        ..Default::default()
    }
}

fn change_row(row: ChangeRow) -> v1::AuditRow {
    v1::AuditRow {
        index: row.index,
        first: row.at,
        actor: row.actor,
        action: row.action,
        text: row.text,
        secret: row.secrets.join(" "),
        service: row.service.unwrap_or_default(),
        node: row.node.unwrap_or_default(),
        outcome: if row.is_refused { "refused" } else { "done" }.to_owned(),
        ..Default::default()
    }
}

fn read_row(row: ReadRow) -> v1::AuditRow {
    v1::AuditRow {
        first: row.first,
        last: row.last,
        text: row.through.unwrap_or_default(),
        secret: row.secret,
        secret_id: row.secret_id,
        is_of_earlier_secret: row.is_name_reused,
        versions: vec![row.version],
        service: row.service,
        node: row.hostname,
        node_id: row.node,
        program: row.program,
        actor: row.login_uid.map_or_default(|uid| local_author(uid, None)),
        outcome: row.outcome,
        count: row.count,
        ..Default::default()
    }
}

fn exposed_row(state: &State, row: ExposedRow) -> v1::AuditRow {
    let versions: Vec<u64> = row.versions.into_iter().collect();
    let id = row.secret_id.as_ref().and_then(|id| id.parse().ok());
    let current_id = row.secret.parse().ok().and_then(|name| state.secret_id(&name));
    v1::AuditRow {
        is_in_use: id.is_some_and(|id| is_any_version_active(state, id, &versions)),
        is_of_earlier_secret: current_id.is_some() && current_id != id,
        secret: row.secret,
        secret_id: row.secret_id.unwrap_or_else(|| "gone".to_owned()),
        service: row.service.unwrap_or_default(),
        text: row.cause.to_string(),
        versions,
        ..Default::default()
    }
}

pub(crate) fn access_row(row: AccessRow) -> v1::AuditRow {
    v1::AuditRow {
        action: row.kind.as_str().to_owned(),
        actor: row.name,
        text: row.how,
        ..Default::default()
    }
}
