//! What people write: configuration files, variables and options.

use keyhole_client::bundle::CredentialBundle;
use keyhole_client::options::environment_file;
use keyhole_domain::manager_file;
use keyhole_http::ProxySettings;
use keyhole_terminal::render::datum::Datum;
use keyhole_terminal::render::template::Template;

/// Reads the input as each of Keyhole's own files, and as a Compose file.
pub(crate) fn settings_file(bytes: &[u8]) {
    keyhole_commands::decoders::service_file(bytes);
    let _ = CredentialBundle::read_from(bytes, "file");
    let text = String::from_utf8_lossy(bytes);
    let _ = keyhole_rotator::config::parse(&text);
    keyhole_rotator::sources::decoders::admin_file(&text);
    keyhole_docker::decoders::compose_file(&text);
    manager_file::entry(&text, "cluster");
}

/// Reads the input as `--format`, as a proxy's URL, and as `/etc/default/keyhole`.
pub(crate) fn option(bytes: &[u8]) {
    ProxySettings::read(|_| Some(bytes.to_vec()));
    let text = String::from_utf8_lossy(bytes);
    if let Ok(template) = Template::parse(&text) {
        let names = Datum::texts(&["ü".to_owned(), String::new()]);
        let fields = vec![("ID", Datum::Number(7)), ("Names", names), ("At", Datum::time(1))];
        let _ = template.apply(&Datum::Record(fields));
    }
    environment_file::parse(&text);
    let line = format!("A={}\n", environment_file::quoted(&text));
    let values = Vec::from_iter(environment_file::parse(&line).into_iter().map(|line| line.value));
    assert_eq!(values, [Some(text.into_owned())]);
}
