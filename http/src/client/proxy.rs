//! Reads the proxy from the environment, as curl does.
//!
//! Invariant: no message contains a variable's value, which may have a password.

use std::env;
use std::net::IpAddr;
use std::os::unix::ffi::OsStringExt;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

const VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
/// What is encoded already stays so.
const NEEDS_ENCODING: &AsciiSet = &NON_ALPHANUMERIC.remove(b'%');

#[derive(Debug)]
pub struct ProxySettings {
    matcher: Matcher,
    /// Says which variable is ignored, and how to correct it.
    pub warning: Option<String>,
}

impl ProxySettings {
    pub fn from_env() -> Self {
        Self::read(|name| env::var_os(name).map(OsStringExt::into_vec))
    }

    pub(super) fn none() -> Self {
        Self { matcher: Matcher::builder().build_lossy(), warning: None }
    }

    /// `variable` gives the value of an environment variable.
    pub fn read(variable: impl Fn(&str) -> Option<Vec<u8>>) -> Self {
        let value = |name| variable(name).filter(|value| !value.trim_ascii().is_empty());
        let exempt = value("NO_PROXY").or_else(|| value("no_proxy")).unwrap_or_default();
        let mut warning = None;
        for name in VARIABLES {
            let Some(value) = value(name) else { continue };
            if let Some(url) = normalised(value.trim_ascii()) {
                let exempt = String::from_utf8_lossy(&exempt).into_owned();
                let matcher = Matcher::builder().https(url).no(exempt).build_lossy();
                return Self { matcher, warning };
            }
            warning.get_or_insert(format!(
                "{name} is ignored, because Keyhole can only use a proxy of the form \
                 http://[USER:PASSWORD@]HOST:PORT"
            ));
        }
        Self { warning, ..Self::none() }
    }

    /// Only HTTPS has a proxy, which would otherwise see the tokens. A proxy cannot reach our loopback.
    pub(super) fn proxy_for(&self, uri: &Uri) -> Option<Intercept> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if uri.scheme_str() != Some("https") || is_loopback {
            return None;
        }
        self.matcher.intercept(uri)
    }
}

/// Percent-encodes the user and the password. `None` unless this is the address of an HTTP proxy.
fn normalised(url: &[u8]) -> Option<String> {
    let rest = match url.windows(3).position(|bytes| bytes == b"://") {
        Some(end) if url[..end].eq_ignore_ascii_case(b"http") => &url[end + 3..],
        Some(_) => return None,
        None => url,
    };
    let mut parts = rest.rsplitn(2, |byte| *byte == b'@');
    let address = str::from_utf8(parts.next()?).ok()?;
    let uri: Uri = format!("http://{address}").parse().ok()?;
    let authority = uri.authority()?;
    let host = uri.host()?;
    let has_bad_port = authority.port().is_none() && authority.as_str() != host;
    if host.is_empty() || has_bad_port {
        return None;
    }
    let Some(login) = parts.next() else { return Some(format!("http://{authority}")) };
    let login = login.splitn(2, |byte| *byte == b':');
    let login = Vec::from_iter(login.map(|part| percent_encode(part, NEEDS_ENCODING).to_string()));
    Some(format!("http://{}@{authority}", login.join(":")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> ProxySettings {
        let value = |name: &str| variables.iter().find(|(own, _)| *own == name);
        ProxySettings::read(|name| value(name).map(|(_, value)| value.as_bytes().to_vec()))
    }

    /// The proxy's address and the header with the login.
    fn route(settings: &ProxySettings) -> Option<(String, Option<String>)> {
        let proxy = settings.proxy_for(&Uri::from_static("https://id.test"))?;
        let login = proxy.basic_auth().map(|header| header.to_str().unwrap().to_owned());
        Some((proxy.uri().to_string(), login))
    }

    #[test]
    fn a_login_may_be_encoded_or_not() {
        for (url, login) in [
            ("proxy:3128", None),
            (" HTTP://proxy:3128/\r", None),
            (r"http://CORP\bob:pw@proxy:3128", Some("Q09SUFxib2I6cHc=")),
            ("http://CORP%5Cbob:pw@proxy:3128", Some("Q09SUFxib2I6cHc=")),
            ("a:^{é:@/#100%@proxy:3128", Some("YTpee8OpOkAvIzEwMCU=")),
        ] {
            let settings = read(&[("HTTPS_PROXY", url)]);
            let header = login.map(|login| format!("Basic {login}"));
            assert_eq!(route(&settings), Some(("http://proxy:3128/".to_owned(), header)), "{url}");
            assert_eq!(settings.warning, None);
        }
    }

    #[test]
    fn an_unusable_variable_is_named_without_its_value() {
        for url in ["socks5://a:hunter2@proxy:1", "https://proxy", "a:hunter2@", "a:hunter2", "a b"]
        {
            let settings = read(&[("https_proxy", url)]);
            assert_eq!(route(&settings), None, "{url}");
            let warning = settings.warning.unwrap();
            assert!(warning.starts_with("https_proxy is ignored") && !warning.contains("hunter2"));
        }
    }

    #[test]
    fn an_empty_variable_hides_no_other() {
        let proxy = [("HTTPS_PROXY", ""), ("https_proxy", "proxy:1"), ("NO_PROXY", "")];
        assert!(route(&read(&proxy)).is_some());
        assert_eq!(route(&read(&[&proxy[..], &[("no_proxy", "id.test")]].concat())), None);
    }

    #[test]
    fn loopback_and_plain_http_never_use_the_proxy() {
        let settings = read(&[("ALL_PROXY", "proxy:1")]);
        assert!(route(&settings).is_some());
        for url in ["http://id.test", "https://LocalHost", "https://127.0.0.2", "https://[::1]:1"] {
            assert!(settings.proxy_for(&Uri::from_static(url)).is_none(), "{url}");
        }
    }
}
