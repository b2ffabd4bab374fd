//! The file of `service apply` and `service export`, in TOML. It has no values.

use std::collections::BTreeMap;

use keyhole_domain::{OnRotate, PodPattern, SERVICE_FILE_LABEL, ServiceName, UpdateConfig};
use keyhole_proto::v1;
use keyhole_wire::records::{update_config, update_config_record};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{constraints, grants};
use crate::options::update::{format_monitor, parse_monitor};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, bound(deserialize = "T: Deserialize<'de> + Ord"))]
struct FileForm<T> {
    name: Option<String>,
    services: BTreeMap<T, ServiceForm<T>>,
}

/// `T` is a text, with or without its place in the file.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", bound(deserialize = "T: Deserialize<'de>"))]
struct ServiceForm<T> {
    #[serde(default)]
    secrets: Vec<T>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    constraints: Vec<T>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pods: Vec<T>,
    on_rotate: Option<T>,
    update_parallelism: Option<u32>,
    update_monitor: Option<T>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

/// A file that was read.
#[derive(Debug, Default)]
pub(super) struct ServiceFile {
    pub(super) name: Option<String>,
    pub(super) services: Vec<v1::CreateServiceRequest>,
    /// For each service its line, and those of its grants.
    pub(super) lines: Vec<(usize, Vec<usize>)>,
}

/// An error begins with its line.
pub(super) fn parse(bytes: &[u8]) -> Result<ServiceFile, String> {
    let breaks: Vec<usize> =
        (0..).zip(bytes).filter(|(_, byte)| **byte == b'\n').map(|(at, _)| at).collect();
    let line = |at: usize| 1 + breaks.partition_point(|end| *end < at);
    let refuse = |at: usize, why: &dyn std::fmt::Display| format!("line {}: {why}", line(at));
    let not_utf8 = "this is not UTF-8, but perhaps UTF-16 or Latin-1; save the file as UTF-8";
    let text =
        std::str::from_utf8(bytes).map_err(|error| refuse(error.valid_up_to(), &not_utf8))?;
    text.find('\0').map_or(Ok(()), |at| Err(refuse(at, &not_utf8)))?;
    let form: FileForm<Spanned<String>> = toml::from_str(text).map_err(|error| {
        let hint = "the file is TOML, as 'keyhole service export' prints it, and a label with a dot needs quotes";
        refuse(error.span().unwrap_or_default().start, &format!("{}; {hint}", error.message()))
    })?;
    let mut file = ServiceFile { name: form.name, ..ServiceFile::default() };
    for (name, service) in form.services {
        let at = |text: &Spanned<String>| text.span().start;
        name.get_ref().parse::<ServiceName>().map_err(|error| refuse(at(&name), &error))?;
        let mut request = v1::CreateServiceRequest {
            name: name.get_ref().clone(),
            labels: service.labels,
            ..Default::default()
        };
        for text in &service.secrets {
            request.grants.extend(
                grants(std::slice::from_ref(text.get_ref()))
                    .map_err(|error| refuse(at(text), &error))?,
            );
        }
        for text in &service.constraints {
            request.constraints.extend(
                constraints(std::slice::from_ref(text.get_ref()))
                    .map_err(|error| refuse(at(text), &error))?,
            );
        }
        for text in &service.pods {
            request.pods.push(
                text.get_ref()
                    .parse::<PodPattern>()
                    .map_err(|error| refuse(at(text), &error))?
                    .to_string(),
            );
        }
        if let Some(text) = service.on_rotate.filter(|text| text.get_ref() != "none") {
            let how =
                text.get_ref().parse::<OnRotate>().map_err(|error| refuse(at(&text), &error))?;
            request.labels.insert(OnRotate::LABEL.to_owned(), how.to_string());
        }
        let mut update =
            UpdateConfig { parallelism: service.update_parallelism, monitor_millis: None };
        if let Some(text) = &service.update_monitor {
            update.monitor_millis =
                Some(parse_monitor(text.get_ref()).map_err(|error| refuse(at(text), &error))?);
        }
        request.update = update_config_record(update);
        file.services.push(request);
        file.lines
            .push((line(at(&name)), service.secrets.iter().map(|text| line(at(text))).collect()));
    }
    Ok(file)
}

/// The file for these services. It has the name of another file only if they are exactly those of that file among
/// `all`, because `--prune` would remove the difference.
pub(super) fn write(
    services: Vec<v1::ServiceInfo>,
    all: &[v1::ServiceInfo],
) -> Result<String, String> {
    let mut form = FileForm::default();
    let mut owners = std::collections::BTreeSet::new();
    for v1::ServiceInfo { name, spec, .. } in services {
        let v1::SpecInfo { mut labels, grants, constraints, pods, update } =
            spec.unwrap_or_default();
        owners.insert(labels.remove(SERVICE_FILE_LABEL));
        let hidden =
            || format!("service {name} has a secret outside your scope; name the other services");
        let secrets = grants.iter().map(grant_text).collect::<Option<_>>().ok_or_else(hidden)?;
        let on_rotate = labels.remove(OnRotate::LABEL);
        let update = update_config(update);
        let service = ServiceForm {
            secrets,
            constraints,
            pods,
            on_rotate,
            update_parallelism: update.parallelism,
            update_monitor: update.monitor_millis.map(format_monitor),
            labels,
        };
        form.services.insert(name, service);
    }
    let is_whole = |owner: &String| {
        let mut others = all.iter().filter(|it| !form.services.contains_key(&it.name));
        others
            .all(|it| it.spec.iter().all(|spec| spec.labels.get(SERVICE_FILE_LABEL) != Some(owner)))
    };
    form.name = owners.pop_first().flatten().filter(|owner| owners.is_empty() && is_whole(owner));
    toml::to_string_pretty(&form).map_err(|error| error.to_string())
}

/// A grant as it is typed after `--secret`, without what goes without saying.
fn grant_text(grant: &v1::GrantInfo) -> Option<String> {
    let v1::GrantInfo { target, uid, gid, mode, pinned, reads, field, .. } = grant;
    let source = if field.is_some() { &grant.field_source } else { &grant.secret_name };
    let options = [
        field.as_ref().map(|field| format!(",field={field}")),
        (target != source || field.is_some()).then(|| format!(",target={target}")),
        (*uid != 0).then(|| format!(",uid={uid}")),
        (*gid != 0).then(|| format!(",gid={gid}")),
        (*mode != 0o444).then(|| format!(",mode={mode:04o}")),
        (*pinned != 0).then(|| format!(",version={pinned}")),
        (!reads.is_empty()).then(|| format!(",reads={reads}")),
    ];
    let options: String = options.into_iter().flatten().collect();
    let key = if options.is_empty() { "" } else { "source=" };
    (!source.is_empty()).then(|| format!("{key}{source}{options}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[services.web]\nsecrets = [\n  'db',\n  'source=key,uid=33',\n]\non-rotate = 'signal:HUP'\n";

    #[test]
    fn a_file_is_the_same_however_it_is_saved() {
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
    fn an_error_names_its_line() {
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
