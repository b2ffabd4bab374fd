//! The file of `service apply` and `service export`, in TOML. It has no values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use keyhole_client::options::update::{format_monitor, parse_monitor};
use keyhole_domain::{
    OnRotate, PodPattern, SERVICE_FILE_LABEL, ServiceName, UpdateConfig, decode_text,
};
use keyhole_proto::v1;
use keyhole_wire::records::{grant_window, update_config, update_config_record};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{parse_constraint, parse_grant};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, bound(deserialize = "T: Deserialize<'de> + Ord"))]
struct FileForm<T> {
    name: Option<String>,
    services: BTreeMap<T, ServiceForm<T>>,
}

/// `T` is `Spanned<String>` for reading, and `String` for writing.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", bound(deserialize = "T: Deserialize<'de>"))]
struct ServiceForm<T> {
    #[serde(default)]
    secrets: Vec<T>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    constraints: Vec<T>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pods: Vec<T>,
    any_node: Option<bool>,
    on_rotate: Option<T>,
    update_parallelism: Option<u32>,
    update_monitor: Option<T>,
    update_failure_action: Option<T>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default)]
pub(crate) struct ServiceFile {
    pub(super) name: Option<String>,
    pub(super) services: Vec<v1::CreateServiceRequest>,
    /// For each service, its line number and those of its grants.
    pub(super) lines: Vec<(usize, Vec<usize>)>,
}

/// Maps byte offsets to line numbers.
struct LineIndex {
    newlines: Vec<usize>,
}

impl LineIndex {
    fn new(bytes: &[u8]) -> Self {
        Self { newlines: (0..bytes.len()).filter(|&offset| bytes[offset] == b'\n').collect() }
    }

    fn line(&self, offset: usize) -> usize {
        1 + self.newlines.partition_point(|newline| *newline < offset)
    }

    fn error(&self, offset: usize, reason: impl Display) -> String {
        format!("line {}: {reason}", self.line(offset))
    }

    /// Runs `parser` on `text`, and prefixes an error with its line number.
    fn parse<T, E: Display>(
        &self,
        text: &Spanned<String>,
        parser: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, String> {
        parser(text.get_ref()).map_err(|error| self.error(text.span().start, error))
    }
}

/// Parses a file of services. An error begins with its line number.
pub(crate) fn parse(bytes: &[u8]) -> Result<ServiceFile, String> {
    let text = decode_text(bytes).map_err(|error| error.to_string())?;
    let index = LineIndex::new(text.as_bytes());
    let form: FileForm<Spanned<String>> = toml::from_str(text).map_err(|error| {
        let hint = "the file is TOML, as 'keyhole service export' prints it, and a label with a dot needs quotes";
        index.error(error.span().unwrap_or_default().start, format!("{}; {hint}", error.message()))
    })?;
    let mut file = ServiceFile { name: form.name, ..ServiceFile::default() };
    for (name, service) in form.services {
        let grant_lines = service.secrets.iter().map(|text| index.line(text.span().start));
        file.lines.push((index.line(name.span().start), grant_lines.collect()));
        file.services.push(parse_service(&index, &name, service)?);
    }
    Ok(file)
}

fn parse_service(
    index: &LineIndex,
    name: &Spanned<String>,
    service: ServiceForm<Spanned<String>>,
) -> Result<v1::CreateServiceRequest, String> {
    index.parse(name, str::parse::<ServiceName>)?;
    let mut request = v1::CreateServiceRequest {
        name: name.get_ref().clone(),
        labels: service.labels,
        any_node: service.any_node,
        ..Default::default()
    };
    for text in &service.secrets {
        request.grants.push(index.parse(text, parse_grant)?);
    }
    for text in &service.constraints {
        request.constraints.push(index.parse(text, parse_constraint)?);
    }
    for text in &service.pods {
        request.pods.push(index.parse(text, str::parse::<PodPattern>)?.to_string());
    }
    if let Some(text) = service.on_rotate.filter(|text| text.get_ref() != "none") {
        let action = index.parse(&text, str::parse::<OnRotate>)?;
        request.labels.insert(OnRotate::LABEL.to_owned(), action.to_string());
    }
    let mut update =
        UpdateConfig { parallelism: service.update_parallelism, ..UpdateConfig::default() };
    if let Some(text) = &service.update_failure_action {
        update.failure_action = Some(index.parse(text, str::parse)?);
    }
    if let Some(text) = &service.update_monitor {
        update.monitor_millis = Some(index.parse(text, parse_monitor)?);
    }
    request.update = update_config_record(update);
    Ok(request)
}

/// Serializes these services. The result inherits the name of the file that owns them only if it
/// has all of that file's services, because `--prune` would remove the others.
pub(super) fn write(
    services: Vec<v1::ServiceInfo>,
    all_services: &[v1::ServiceInfo],
) -> Result<String, String> {
    let mut form = FileForm::default();
    let mut owners = BTreeSet::new();
    for v1::ServiceInfo { name, spec, .. } in services {
        let v1::SpecInfo { mut labels, grants, constraints, pods, any_node, update, .. } =
            spec.unwrap_or_default();
        owners.insert(labels.remove(SERVICE_FILE_LABEL));
        let Some(secrets) = grants.iter().map(grant_text).collect() else {
            return Err(format!(
                "service {name} has a secret outside your scope, so it cannot be exported; pass \
                 the names of the other services"
            ));
        };
        let on_rotate = labels.remove(OnRotate::LABEL);
        let update = update_config(update);
        let service = ServiceForm {
            secrets,
            constraints,
            pods,
            any_node: any_node.then_some(true),
            on_rotate,
            update_parallelism: update.parallelism,
            update_monitor: update.monitor_millis.map(format_monitor),
            update_failure_action: update.failure_action.map(|action| action.as_str().to_owned()),
            labels,
        };
        form.services.insert(name, service);
    }
    if owners.len() == 1
        && let Some(owner) = owners.pop_first().flatten()
    {
        let owns_others = all_services
            .iter()
            .filter(|service| !form.services.contains_key(&service.name))
            .flat_map(|service| &service.spec)
            .any(|spec| spec.labels.get(SERVICE_FILE_LABEL) == Some(&owner));
        if !owns_others {
            form.name = Some(owner);
        }
    }
    toml::to_string_pretty(&form).map_err(|error| error.to_string())
}

/// A grant in the syntax of `--secret`, without defaults. `None` if the secret is out of scope.
fn grant_text(grant: &v1::GrantInfo) -> Option<String> {
    let v1::GrantInfo { target, uid, gid, mode, pinned, reads, field, .. } = grant;
    let source = if field.is_some() { &grant.field_source } else { &grant.secret_name };
    if source.is_empty() {
        return None;
    }
    let mut options = String::new();
    if let Some(field) = field {
        options += &format!(",field={field}");
    }
    if target != source || field.is_some() {
        options += &format!(",target={target}");
    }
    if *uid != 0 {
        options += &format!(",uid={uid}");
    }
    if *gid != 0 {
        options += &format!(",gid={gid}");
    }
    if *mode != 0o444 {
        options += &format!(",mode={mode:04o}");
    }
    if *pinned != 0 {
        options += &format!(",version={pinned}");
    }
    if !reads.is_empty() {
        options += &format!(",reads={reads}");
    }
    if let Some(window) = grant_window(grant) {
        options += &format!(",window={window}");
    }
    let key = if options.is_empty() { "" } else { "source=" };
    Some(format!("{key}{source}{options}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[services.web]\nsecrets = [\n  'db',\n  'source=key,uid=33',\n]\non-rotate = 'signal:HUP'\n";

    #[test]
    fn encoding_details_do_not_change_the_result() {
        let clean = parse(FILE.as_bytes()).unwrap();
        assert_eq!(clean.lines, [(1, vec![3, 4])]);
        for saved in [
            format!("\u{feff}{FILE}"),
            FILE.replace('\n', "\r\n"),
            FILE.replace("  ", "\t"),
            FILE.trim().to_owned(),
        ] {
            let file = parse(saved.as_bytes()).unwrap();
            assert_eq!((file.services, file.lines), (clean.services.clone(), clean.lines.clone()));
        }
    }

    #[test]
    fn an_error_reports_its_line() {
        for (from, to, wanted) in [
            ("uid=33", "uid=x", "line 4: "),
            ("secrets", "secret", "line 2: unknown field `secret`"),
            ("HUP", "HOP", "line 6: "),
            ("web", "'w b'", "line 1: invalid service name"),
            ("'db'", "\u{201c}db\u{201d}", "line 3: "),
            ("on-rotate", "\0", "line 6: this is not UTF-8"),
            (FILE, "", "line 1: missing field `services`"),
        ] {
            let error = parse(FILE.replace(from, to).as_bytes()).unwrap_err();
            assert!(error.starts_with(wanted), "{error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_damaged_file_never_panics(at in 0..FILE.len(), bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..4)) {
            let (start, end) = FILE.as_bytes().split_at(at);
            if let Err(error) = parse(&[start, &bytes, end].concat()) {
                assert!(error.starts_with("line "), "{error}");
            }
        }
    }
}
