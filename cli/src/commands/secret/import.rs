//! `keyhole secret import`: makes ordinary secrets from a `.env` file or an external store, once.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use keyhole_domain::SectionName;
use keyhole_proto::v1;
use keyhole_rotator::config::StoreSection;
use keyhole_rotator::source::SourcePaths;
use keyhole_rotator::stores::env_file::{self, EnvDialect, MAX_FILE_BYTES};
use keyhole_rotator::stores::fetch::{FetchedItem, FetchedPage};
use keyhole_rotator::stores::walk::{NamedItem, StoreWalk};
use zeroize::Zeroizing;

use crate::client::manager::ManagerClient;
use crate::client::secrets::{AppliedSecret, SecretChange, apply, result_lines, values_of};
use crate::options::global::GlobalOptions;
use crate::options::labels::{self, Label};
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::value;

/// Arguments of `keyhole secret import`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("store").required(true)))]
pub(crate) struct SecretImportArgs {
    /// Read this .env file, or - for standard input
    #[arg(long, value_name = "FILE", group = "store")]
    env_file: Option<PathBuf>,
    /// Read this store: vault, aws, kubernetes, sops, or a source of your own
    #[arg(long, value_name = "SOURCE", group = "store")]
    from: Option<String>,
    /// Settings of the store, such as path=secret/shop
    #[arg(value_name = "KEY=VALUE", conflicts_with = "env_file")]
    settings: Vec<String>,
    /// Put this before each name
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Take $, # and backslashes in a .env file as they are written
    #[arg(long, conflicts_with = "from")]
    literal: bool,
    /// Replace secrets that exist with another value
    #[arg(long)]
    force: bool,
    /// Only say what would happen
    #[arg(long)]
    dry_run: bool,
    /// Add a label
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    label: Vec<Label>,
}

impl SecretImportArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        value::protect_process()?;
        let section = SectionName::with_prefix(self.prefix.as_deref().unwrap_or_default())
            .map_err(Failure::usage)?;
        let request =
            v1::ApplySecretsRequest { labels: labels::checked(&self.label)?, ..Default::default() };
        let mut walk = StoreWalk::default();
        let sources = SourcePaths::default().interactive();
        let read = match &self.env_file {
            Some(file) => self.read_file(file, &section, &mut walk),
            None => self.read_store(&sources, section, &mut walk).await,
        };
        let raw_errors = sources.take_raw_errors();
        let items = match read {
            Err(failure) if !raw_errors.is_empty() => {
                console.report(&failure, 1);
                console.quote(&raw_errors);
                return Err(Failure::reported());
            }
            read => read?,
        };
        let mut manager = ManagerClient::connect(global).await?;
        // An older manager would take the trial for the real thing.
        if !manager.receiver().await?.knows_origins {
            return Err(Failure::new(
                "this manager is older than 0.3, and cannot import; upgrade the managers",
            ));
        }
        for item in items.iter().filter(|item| !item.secrets.is_empty()) {
            match self.import(&mut manager, item, &request).await {
                Ok(lines) => console.print(&lines)?,
                Err(failure) if failure.grpc_code().is_none_or(is_about_item) => {
                    walk.problems.push(failure.to_string())
                }
                Err(failure) => return Err(failure),
            }
        }
        walk.warnings.iter().for_each(|text| console.warn(text));
        walk.problems.iter().for_each(|text| console.report(&Failure::new(text), 1));
        match (walk.problems.is_empty(), items.iter().all(|item| item.secrets.is_empty())) {
            (false, _) => {
                console.quote(&raw_errors);
                Err(Failure::reported())
            }
            (true, true) => Err(Failure::new("nothing was imported, because no value was found")),
            (true, false) => Ok(()),
        }
    }

    /// Returns the lines to print.
    async fn import(
        &self,
        manager: &mut ManagerClient,
        item: &NamedItem,
        request: &v1::ApplySecretsRequest,
    ) -> Result<String, Failure> {
        let trial = v1::ApplySecretsRequest { dry_run: true, ..request.clone() };
        let mut lines = String::new();
        for ((name, _), AppliedSecret { change, .. }) in
            item.secrets.iter().zip(apply(manager, values_of(item), trial).await?)
        {
            let word = match change {
                SecretChange::Rotated if !self.force => {
                    let others = if item.secrets.len() > 1 {
                        format!(", so item {} was left out", item.name)
                    } else {
                        String::new()
                    };
                    return Err(Failure::new(format!(
                        "secret {name} exists with another value{others}; replace it with --force"
                    )));
                }
                SecretChange::Rotated => "would be rotated",
                SecretChange::Created => "would be created",
                _ => "unchanged",
            };
            lines += &format!("{name}: {word}\n");
        }
        if self.dry_run {
            return Ok(lines);
        }
        let applied = apply(manager, values_of(item), request.clone()).await?;
        let lines: String = applied.iter().map(|secret| format!("{secret}\n")).collect();
        Ok(lines + &result_lines(&Vec::from_iter(applied.into_iter().map(|it| it.secret))))
    }

    fn read_file(
        &self,
        path: &Path,
        section: &SectionName,
        walk: &mut StoreWalk,
    ) -> Result<Vec<NamedItem>, Failure> {
        let file = path.display();
        let mut bytes = Zeroizing::new(Vec::new());
        let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
        let read = std::fs::File::open(source)
            .and_then(|it| it.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
        if read.map_err(|error| Failure::new(format!("cannot read {file}: {error}")))?
            > MAX_FILE_BYTES
        {
            return Err(Failure::new(format!(
                "{file} has more than {} MiB; split it",
                MAX_FILE_BYTES >> 20
            )));
        }
        let dialect = if self.literal { EnvDialect::Literal } else { EnvDialect::Common };
        let variables = env_file::parse(&bytes, dialect)
            .map_err(|error| Failure::new(format!("{file}, {error}")))?;
        let mut page = FetchedPage::default();
        for env_file::EnvVariable { line, name, value } in variables {
            if value.as_slice().starts_with(b"ENC[AES256_GCM,") {
                return Err(Failure::new(format!(
                    "{file} is encrypted with SOPS; use --from sops path={file}"
                )));
            } else if value.as_slice().is_empty() {
                walk.warnings
                    .push(format!("{file}, line {line}: {name} is empty, and was left out"));
            } else {
                page.items.push(FetchedItem {
                    name,
                    fields: Some([(String::new(), value)].into()),
                    ..Default::default()
                });
            }
        }
        walk.take(section, page, &BTreeMap::new()).map_err(Failure::new)
    }

    async fn read_store(
        &self,
        sources: &SourcePaths,
        name: SectionName,
        walk: &mut StoreWalk,
    ) -> Result<Vec<NamedItem>, Failure> {
        let mut section = StoreSection::new(name, self.from.clone().unwrap_or_default());
        for setting in &self.settings {
            let wrong = || {
                Failure::usage(
                    "a setting of the store is not KEY=VALUE: write for example path=secret/shop",
                )
            };
            let (key, value) = setting.split_once('=').ok_or_else(wrong)?;
            section.settings.insert(key.to_owned(), value.into());
        }
        let mut items = Vec::new();
        while !walk.is_done {
            walk.pause().await.map_err(Failure::new)?;
            items.extend(
                walk.next_page(sources, &section, BTreeMap::new()).await.map_err(Failure::new)?,
            );
        }
        Ok(items)
    }
}

/// Whether the next item may succeed after a manager has refused one with this code.
fn is_about_item(code: tonic::Code) -> bool {
    matches!(code, tonic::Code::FailedPrecondition | tonic::Code::InvalidArgument)
}
