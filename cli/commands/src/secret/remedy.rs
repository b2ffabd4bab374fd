//! Adds the command to run next to the failures that common mistakes cause.
//!
//! Invariant: a remedy repeats an argument only if the failure already shows it, because the
//! argument may be a value.

use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::look_up;
use keyhole_domain::{SecretName, ServiceName};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use tonic::Code;

pub(super) const FILE_REQUIRED: &str =
    "secret file is required: give a file name, or - for standard input";
const MAX_SUGGESTIONS: u32 = 5;

/// Suggests `secret ls` if something was not found.
pub(crate) fn suggest_secrets(failure: impl Into<Failure>) -> Failure {
    if_not_found(failure.into(), "to list secrets: keyhole secret ls")
}

/// Names the secrets that Compose projects have stored for a name that was not found, as `shop_pw`
/// for `pw`. If that search fails, the failure stays as it is.
pub(super) async fn suggest_prefixed(failure: Failure, global: &GlobalOptions) -> Failure {
    let (Some(Code::NotFound), Some(name)) = (failure.grpc_code(), failure.name()) else {
        return failure;
    };
    let suffix = format!("_{name}");
    let request = v1::SearchRequest {
        of: v1::search_request::Of::Secrets.into(),
        text: suffix.clone(),
        limit: MAX_SUGGESTIONS,
        ..Default::default()
    };
    let Ok(mut manager) = ManagerClient::connect(global).await else { return failure };
    let existing = look_up(&mut manager, vec![name.to_owned()]).await;
    if existing.is_ok_and(|found| found.get(name).is_some()) {
        // The secret exists, so it is the version that was not found.
        return failure;
    }
    let Ok(found) = manager.api.search(request).await else { return failure };
    let names = found.into_inner().secrets.into_iter().map(|secret| secret.name);
    let similar = names.filter(|name| name.ends_with(&suffix));
    failure.with_details(similar.map(|name| format!("a secret with a similar name exists: {name}")))
}

/// Suggests `service ls` if something was not found.
pub(crate) fn suggest_services(failure: impl Into<Failure>) -> Failure {
    if_not_found(failure.into(), "to list services: keyhole service ls")
}

pub(crate) fn if_not_found(failure: Failure, remedy: &str) -> Failure {
    if failure.grpc_code() == Some(Code::NotFound) {
        failure.with_details([remedy.to_owned()])
    } else {
        failure
    }
}

/// Suggests the commands for a secret that already exists.
pub(super) fn suggest_rotation(failure: Failure, name: &SecretName) -> Failure {
    if failure.grpc_code() != Some(Code::AlreadyExists) {
        return failure;
    }
    failure.with_details([
        format!("to replace its value: keyhole secret rotate {name} FILE"),
        format!("to create or replace it in a script: keyhole secret apply {name} FILE"),
    ])
}

/// The ways to pass a value to `keyhole secret VERB`.
pub(super) fn value_commands(verb: &str, name: &str) -> [String; 2] {
    [
        format!("to type or pipe the value: keyhole secret {verb} {name} -"),
        format!("to read it from a file: keyhole secret {verb} {name} FILE"),
    ]
}

/// Parses the name of a secret, and suggests dots in place of the slashes of a path.
pub(super) fn parse_name(text: &str) -> Result<SecretName, Failure> {
    text.parse::<SecretName>().map_err(|error| {
        let failure = Failure::new(error).about(text);
        if std::path::Path::new(text).is_file()
            || text.starts_with(['.', '~']) && text.contains('/')
        {
            failure
                .with_details(["that is a file; the name comes first, as in NAME FILE".to_owned()])
        } else if text.contains('/') {
            failure.with_details(["use dots instead of slashes, as in team.app.token".to_owned()])
        } else {
            failure
        }
    })
}

/// Parses the name of a new service, where somebody used to Docker may have typed an image.
pub(crate) fn parse_service_name(text: &str) -> Result<ServiceName, Failure> {
    text.parse::<ServiceName>().map_err(|error| {
        let failure = Failure::new(error).about(text);
        if !text.contains([':', '/']) {
            return failure;
        }
        failure.with_details([
            "a service only lists secrets, and has no image".to_owned(),
            "to start containers: keyhole docker service create --name SERVICE --secret NAME IMAGE"
                .to_owned(),
        ])
    })
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_remedy_depends_on_the_code_and_not_on_the_message() {
        assert!(suggest_secrets(Status::internal("not found")).details().is_empty());
        assert!(suggest_services(Status::not_found("")).details()[0].ends_with("service ls"));
        let name = parse_name("db").unwrap();
        let failure = suggest_rotation(Status::already_exists("").into(), &name);
        assert!(failure.details()[0].ends_with("keyhole secret rotate db FILE"));
        assert!(suggest_rotation(Failure::new("already exists"), &name).details().is_empty());
    }
}
