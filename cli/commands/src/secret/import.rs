//! `keyhole secret import`: a one-time copy from a `.env` file or an external store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::labels::{self, Label};
use keyhole_client::secrets::{
    AppliedSecret, SecretChange, apply, item_values, look_up, result_lines,
};
use keyhole_domain::{SecretName, SectionName, decode_text, encrypting_tool};
use keyhole_http::ProxySettings;
use keyhole_launcher::env_file::{self, EnvDialect, EnvVariable, MAX_FILE_BYTES};
use keyhole_proto::v1;
use keyhole_rotator::config::StoreSection;
use keyhole_rotator::source::SourcePaths;
use keyhole_rotator::stores::batch::{Batches, SPLIT_WARNING};
use keyhole_rotator::stores::fetch::{FetchedItem, FetchedPage, FieldValue};
use keyhole_rotator::stores::walk::{NamedItem, StoreWalk, item_label};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value;
use keyhole_wire::file::read_file;
use tonic::Code;
use zeroize::Zeroizing;

/// `import --force` only means that existing values may be replaced.
const REMEDY: &str = "store that value with 'keyhole secret apply --force'";

/// Arguments of `keyhole secret import`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("store").required(true)))]
pub struct SecretImportArgs {
    /// Read this .env file, or - for standard input
    #[arg(long, value_name = "FILE", group = "store")]
    env_file: Option<PathBuf>,
    /// Read this external store: vault, aws, kubernetes, sops, or a custom source
    #[arg(long, value_name = "SOURCE", group = "store")]
    from: Option<String>,
    /// Settings of the external store, such as path=secret/shop
    #[arg(value_name = "KEY=VALUE", conflicts_with = "env_file")]
    settings: Vec<String>,
    /// Add this prefix to each name
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Treat $, # and backslashes in a .env file literally
    #[arg(long, conflicts_with = "from")]
    literal: bool,
    /// Import the whole .env file as one JSON secret with this name
    #[arg(long, value_name = "NAME", conflicts_with = "from")]
    whole: Option<SecretName>,
    /// Rotate existing secrets whose value differs
    #[arg(long)]
    force: bool,
    /// Accept a value that --no-fallback has marked as leaked
    #[arg(long)]
    allow_leaked: bool,
    /// With --whole, accept a variable that has become empty
    #[arg(long, requires = "whole")]
    allow_empty: bool,
    /// Only show what would change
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
        let request = v1::ApplySecretsRequest {
            labels: labels::to_map(&self.label)?,
            dry_run: self.dry_run,
            lists_lost_variables: self.whole.is_some(),
            allow_empty: self.allow_empty,
            consent: Some(v1::Consent { allow_leaked: self.allow_leaked, ..Default::default() }),
            ..Default::default()
        };

        if self.from.as_deref() == Some("vault")
            && let Some(warning) = ProxySettings::from_env().warning
        {
            console.warn(&warning);
        }
        let mut walk = StoreWalk::default();
        let sources = SourcePaths::default().interactive();
        let read = match &self.env_file {
            Some(file) => self.read_file(file, &section, &mut walk),
            None => self.read_store(&sources, &section, &mut walk, console).await,
        };
        let raw_errors = sources.take_stderr_lines();
        let mut items = match read {
            Err(failure) if !raw_errors.is_empty() => {
                console.report(&failure, 1);
                console.quote(&raw_errors);
                return Err(Failure::reported());
            }
            read => read?,
        };

        let mut manager = ManagerClient::connect(global).await?;
        items.retain(|item| !item.secrets.is_empty());
        let accepted = self.check_items(&mut manager, items, &request, &mut walk, console).await?;
        write_batches(&mut manager, &accepted, &request, &mut walk, console).await?;

        walk.warnings.iter().for_each(|text| console.warn(text));
        walk.problems.iter().for_each(|text| console.report(&Failure::new(text), 1));
        if !walk.problems.is_empty() {
            console.quote(&raw_errors);
            return Err(Failure::reported());
        }
        if accepted.is_empty() {
            return Err(Failure::new("nothing was imported, because no value was found"));
        }
        Ok(())
    }

    /// Returns the items that can be imported. The problems of the others go to `walk`.
    async fn check_items(
        &self,
        manager: &mut ManagerClient,
        items: Vec<NamedItem>,
        request: &v1::ApplySecretsRequest,
        walk: &mut StoreWalk,
        console: &mut Console,
    ) -> Result<Vec<NamedItem>, Failure> {
        let emptied = self.emptied_secrets(manager, &items).await?;
        let plans = dry_run(manager, &items, request, console).await?;
        let mut accepted = Vec::new();
        let mut is_refused = false;
        for (item, plan) in items.into_iter().zip(plans) {
            match plan.and_then(|planned| self.judge(&item, planned, &emptied, walk)) {
                Ok(()) => accepted.push(item),
                Err(failure) => {
                    is_refused |= failure.grpc_code() == Some(Code::FailedPrecondition);
                    walk.problems.push(failure.unconfirmed(REMEDY).to_string());
                }
            }
        }
        // Any other variable may be the second half of a refused one's login.
        if is_refused && self.force && self.env_file.is_some() && !accepted.is_empty() {
            walk.problems.push(
                "the other variables were skipped too, so that no login changes by half".to_owned(),
            );
            accepted.clear();
        }
        Ok(accepted)
    }

    /// The names of the empty fields whose secrets have a value, and would keep it beside new ones.
    async fn emptied_secrets(
        &self,
        manager: &mut ManagerClient,
        items: &[NamedItem],
    ) -> Result<BTreeSet<String>, Failure> {
        let mut names = BTreeSet::from_iter(items.iter().flat_map(|item| &item.empty));
        if !self.force || names.is_empty() {
            return Ok(BTreeSet::new());
        }
        let found = look_up(manager, names.iter().copied().cloned().collect()).await?;
        names.retain(|name| {
            let mut versions = found.get(name).into_iter().flat_map(|secret| &secret.versions);
            versions.any(|version| version.current && version.size > 0)
        });
        Ok(names.into_iter().cloned().collect())
    }

    /// Says why an item must be skipped, although the manager would accept it.
    fn judge(
        &self,
        item: &NamedItem,
        planned: Vec<AppliedSecret>,
        emptied: &BTreeSet<String>,
        walk: &mut StoreWalk,
    ) -> Result<(), Failure> {
        if planned.iter().any(|planned| planned.change == SecretChange::Rotated)
            && let Some(name) = item.empty.iter().find(|name| emptied.contains(*name))
        {
            return Err(Failure::new(format!(
                "{name} is empty, so it would keep its old value while others change, and {} was skipped; \
                 give it a value, or leave it out",
                item_label(&item.name)
            )));
        }
        for ((name, _), planned) in item.secrets.iter().zip(planned) {
            if planned.change == SecretChange::Rotated && !self.force {
                walk.warnings.extend(planned.secret.warnings);
                let others = if item.secrets.len() > 1 {
                    format!(", so {} was skipped", item_label(&item.name))
                } else {
                    String::new()
                };
                return Err(Failure::new(format!(
                    "secret {name} already exists with a different value{others}; replace it with \
                     --force"
                )));
            }
        }
        Ok(())
    }

    fn read_file(
        &self,
        path: &Path,
        section: &SectionName,
        walk: &mut StoreWalk,
    ) -> Result<Vec<NamedItem>, Failure> {
        let file = path.display();
        let bytes = read_env_file(path)?;
        if let Some(tool) = encrypting_tool(&bytes) {
            return Err(encrypted_file(path, tool));
        }
        let dialect = if self.literal { EnvDialect::Literal } else { EnvDialect::Import };
        let text = decode_text(&bytes).map_err(|error| Failure::new(format!("{file}, {error}")))?;
        let variables = env_file::parse(text.as_bytes(), dialect)
            .map_err(|error| Failure::new(format!("{file}, {error}")))?;

        let mut values = Vec::new();
        let mut empty = Vec::new();
        for variable @ EnvVariable { line, name, caveat, .. } in &variables {
            let value = FieldValue::new(variable.value());
            if let Some(caveat) = caveat {
                walk.warnings.push(format!(
                    "{file}, line {line}: {name} has {caveat}, so some .env parsers read it \
                     differently from Keyhole"
                ));
            }
            if let Some(tool) = encrypting_tool(value.as_slice()) {
                return Err(encrypted_file(path, tool));
            } else if value.as_slice().is_empty() && self.whole.is_none() {
                walk.warnings.push(format!("{file}, line {line}: {name} is empty and was skipped"));
                empty.push(section.name_for(name, ""));
            } else {
                values.push((name.to_string(), value));
            }
        }

        if let Some(name) = &self.whole
            && !values.is_empty()
        {
            values = vec![(name.to_string(), json_object(&values)?)];
        }
        let mut page = FetchedPage::default();
        for (name, value) in values {
            let fields = Some([(String::new(), value)].into());
            page.items.push(FetchedItem { name, fields, ..Default::default() });
        }
        let mut items = walk.process_page(section, page, &BTreeMap::new()).map_err(Failure::new)?;
        // Any other variable may be the second half of an empty one's login.
        items.iter_mut().for_each(|item| item.empty.clone_from(&empty));
        Ok(items)
    }

    fn store(&self, name: &SectionName) -> Result<StoreSection, Failure> {
        let mut section = StoreSection::new(name.clone(), self.from.clone().unwrap_or_default());
        for setting in &self.settings {
            let Some((key, value)) = setting.split_once('=') else {
                return Err(Failure::usage(
                    "each setting of the external store must be KEY=VALUE, such as path=secret/shop",
                ));
            };
            section.settings.insert(key.to_owned(), value.into());
        }
        Ok(section)
    }

    async fn read_store(
        &self,
        sources: &SourcePaths,
        name: &SectionName,
        walk: &mut StoreWalk,
        console: &mut Console,
    ) -> Result<Vec<NamedItem>, Failure> {
        let section = self.store(name)?;
        let mut items = Vec::new();
        while !walk.is_done {
            walk.wait_if_throttled().await.map_err(Failure::new)?;
            console.progress(&format!("read {} items", items.len()));
            let page = walk.next_page(sources, &section, BTreeMap::new()).await;
            console.progress("");
            items.extend(page.map_err(Failure::new)?);
        }
        Ok(items)
    }
}

fn encrypted_file(path: &Path, tool: &str) -> Failure {
    let file = path.display();
    let remedy = match tool {
        "SOPS" => format!("use --from sops path={file}"),
        "dotenvx" => format!("pipe 'dotenvx decrypt --stdout -f {file}' into '--env-file -'"),
        _ => "decrypt it first".to_owned(),
    };
    Failure::new(format!("{file} is encrypted with {tool}; {remedy}"))
}

fn read_env_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let file = path.display();
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    read_file(source, MAX_FILE_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => {
            Failure::new(format!("{file} is larger than {} MiB; split it", MAX_FILE_BYTES >> 20))
        }
        _ => Failure::new(format!("cannot read {file}: {error}")),
    })
}

fn json_object(variables: &[(String, FieldValue)]) -> Result<FieldValue, Failure> {
    let mut object = BTreeMap::new();
    for (name, value) in variables {
        object.insert(name, str::from_utf8(value.as_slice()).map_err(Failure::new)?);
    }
    serde_json::to_vec(&object).map(FieldValue::new).map_err(Failure::new)
}

/// What the manager would do with each item, or why it refuses it. A refused batch is halved, so
/// that a bad item does not block the others.
async fn dry_run(
    manager: &mut ManagerClient,
    items: &[NamedItem],
    request: &v1::ApplySecretsRequest,
    console: &mut Console,
) -> Result<Vec<Result<Vec<AppliedSecret>, Failure>>, Failure> {
    // The other half of a key pair may be in another batch.
    let consent = request.consent.map(|consent| v1::Consent { is_piecewise: true, ..consent });
    let request = v1::ApplySecretsRequest { dry_run: true, consent, ..request.clone() };
    let mut plans = Vec::new();
    let mut batches = Batches::new(items);
    while let Some(range) = batches.pop() {
        console.progress(&format!("checked {} of {} items", range.start, items.len()));
        let batch = &items[range.clone()];
        let outcome = apply(manager, batch.iter().flat_map(item_values), request.clone()).await;
        console.progress("");
        match outcome {
            Ok(planned) => {
                let mut planned = planned.into_iter();
                plans.extend(
                    batch
                        .iter()
                        .map(|item| Ok(planned.by_ref().take(item.secrets.len()).collect())),
                );
            }
            Err(failure) if !is_item_failure(&failure) => return Err(failure),
            Err(_) if batch.len() > 1 => batches.split(range),
            Err(failure) => plans.push(Err(failure)),
        }
    }
    Ok(plans)
}

/// Imports the items with as few commands as possible. Problems and warnings go to `walk`.
async fn write_batches(
    manager: &mut ManagerClient,
    items: &[NamedItem],
    request: &v1::ApplySecretsRequest,
    walk: &mut StoreWalk,
    console: &mut Console,
) -> Result<(), Failure> {
    let mut batches = Batches::new(items);
    let mut rotations = 0;
    while let Some(range) = batches.pop() {
        console.progress(&format!("imported {} of {} items", range.start, items.len()));
        let batch = &items[range.clone()];
        let outcome = apply(manager, batch.iter().flat_map(item_values), request.clone()).await;
        console.progress("");
        match outcome {
            Ok(applied) => {
                if applied.iter().any(|secret| secret.change == SecretChange::Rotated) {
                    rotations += 1;
                }
                console.print(&render_applied(&applied, request.dry_run))?;
                walk.warnings.extend(applied.into_iter().flat_map(|done| done.secret.warnings));
            }
            Err(failure) if !is_item_failure(&failure) => return Err(failure),
            Err(_) if batch.len() > 1 => batches.split(range),
            Err(failure) => walk.problems.push(failure.unconfirmed(REMEDY).to_string()),
        }
    }
    if rotations > 1 {
        walk.warnings.push(SPLIT_WARNING.to_owned());
    }
    Ok(())
}

fn render_applied(applied: &[AppliedSecret], is_dry_run: bool) -> String {
    if is_dry_run {
        return applied.iter().map(AppliedSecret::preview).collect();
    }
    let lines: String = applied.iter().map(|secret| format!("{secret}\n")).collect();
    lines + &result_lines(&Vec::from_iter(applied.iter().map(|done| done.secret.clone())))
}

/// Whether other items may succeed after this failure.
fn is_item_failure(failure: &Failure) -> bool {
    matches!(failure.grpc_code(), None | Some(Code::FailedPrecondition | Code::InvalidArgument))
}
