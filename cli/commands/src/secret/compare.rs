//! `keyhole secret compare`: asks which stored version a value is.

use std::path::PathBuf;

use clap::Args;
use keyhole_client::manager::{ManagerClient, failure_about};
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_proto::v1::secret_comparison::Match;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value::{self, ValueOptions};
use keyhole_wire::seal::InputPurpose;

use super::values;

/// Arguments of `keyhole secret compare`.
#[derive(Debug, Args)]
pub struct SecretCompareArgs {
    /// Name or id
    secret: String,
    /// File with the value, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    value: ValueOptions,
}

impl SecretCompareArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        value::protect_process()?;
        let Self { secret, file, value } = self;
        let value = values::read_one("compare", &secret, &file, value.for_existing(), console)?;
        let mut manager = ManagerClient::connect(global).await?;
        let sealed =
            manager.seal_recipient().await?.seal(InputPurpose::Compare, &secret, &value)?;
        drop(value);
        let request = v1::CompareSecretRequest { secret: secret.clone(), value: Some(sealed) };
        let compared = manager.api.compare_secret(request).await;
        let compared = compared.map_err(failure_about(&secret))?.into_inner();

        // The exit code must tell the outcome even if `head` has closed the pipe.
        let printed = console.print(&describe(&compared));
        if !versions_with(&compared, Match::Equals).contains(&compared.current) {
            let name = &compared.name;
            return Err(
                Failure::new(format!("this is not the current value of {name}")).about(name)
            );
        }
        console.hint(&format!(
            "A running process may still have an older version; to check: keyhole secret status {}",
            compared.name
        ));
        printed
    }
}

fn versions_with(compared: &v1::SecretComparison, outcome: Match) -> Vec<u64> {
    let versions = compared.versions.iter().filter(|version| version.r#match() == outcome);
    versions.map(|version| version.version).collect()
}

/// The outcome, and then the services of each version that matches, is current or is served.
fn describe(compared: &v1::SecretComparison) -> String {
    let v1::SecretComparison { name, current, versions } = compared;
    let equal = versions_with(compared, Match::Equals);
    let outcome = match (equal.last(), versions_with(compared, Match::Resembles).last()) {
        _ if equal.contains(current) => format!("matches version {current}, the current one"),
        (Some(old), _) => format!("matches version {old}, but the current one is {current}"),
        (None, Some(similar)) => format!(
            "matches no stored version; it differs from version {similar} only in white space at \
             either end, such as a newline"
        ),
        (None, None) => "matches no stored version".to_owned(),
    };
    let mut lines = format!("{name}: {outcome}\n");
    for v1::secret_comparison::Version { version, services, .. } in versions {
        let is_equal = equal.contains(version);
        let users = match services.as_slice() {
            [] if !is_equal && version != current => continue,
            [] => "no service".to_owned(),
            services => services.join(", "),
        };
        let mark = if is_equal { "this value" } else { "another value" };
        lines += &format!("  version {version} ({mark}) is served to {users}\n");
    }
    lines
}
