//! The secrets that a request names, so that the audit log finds a refusal by its secret.

use std::collections::BTreeMap;

use keyhole_audit::SecretRef;
use keyhole_proto::v1;
use keyhole_state::{LookupIntent, Secret, State};
use tonic::Request;

/// The line of a refusal has at most this many secrets.
const MAX_RECORDED: usize = 100;

/// Names and ids, as the caller has typed them.
#[derive(Debug, Clone, Default)]
pub(crate) struct NamedSecrets(Vec<String>);

impl NamedSecrets {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|text| text == name)
    }

    /// Those that exist and are wanted. Any other text stays out of the log, because it may be a value.
    pub(crate) fn resolve(
        &self,
        state: &State,
        is_wanted: impl Fn(&Secret) -> bool,
    ) -> Vec<SecretRef> {
        let found =
            self.0.iter().filter_map(|text| state.find_secret(text, LookupIntent::Change).ok());
        let unique: BTreeMap<_, _> = found
            .filter(|secret| is_wanted(secret))
            .map(|secret| (&secret.name, secret.id))
            .collect();
        unique
            .into_values()
            .take(MAX_RECORDED)
            .filter_map(|id| SecretRef::lookup(state, id))
            .collect()
    }
}

/// A request that is about certain secrets.
pub(crate) trait NamesSecrets {
    fn secret_names(&self) -> Vec<String>;
}

/// Notes a request's secrets in the request itself, for its authorization.
pub(crate) fn names_secrets<T: NamesSecrets>(mut request: Request<T>) -> Request<T> {
    let named = NamedSecrets(request.get_ref().secret_names());
    request.extensions_mut().insert(named);
    request
}

macro_rules! secret_names {
    ($($($kind:ident)|+ => |$request:ident| $names:expr;)*) => {$($(
        impl NamesSecrets for v1::$kind {
            fn secret_names(&self) -> Vec<String> {
                let $request = self;
                $names.into_iter().cloned().collect()
            }
        }
    )+)*};
}

secret_names! {
    ObjectRequest => |request| [&request.object];
    CreateSecretRequest => |request| [&request.name];
    CompareSecretRequest | RollbackSecretRequest | UpdateSecretRequest | RemoveSecretRequest =>
        |request| [&request.secret];
    RotateSecretsRequest | ApplySecretsRequest | RollbackSecretsRequest =>
        |request| request.items.iter().map(|item| &item.secret);
    AskRotationRequest => |request| request.secrets.iter();
    CreateServiceRequest => |request| request.grants.iter().map(|grant| &grant.source);
    UpdateServiceRequest => |request| request.secret_add.iter().map(|grant| &grant.source);
    ApplyServicesRequest => |request| {
        request.services.iter().flat_map(|service| &service.grants).map(|grant| &grant.source)
    };
}
