//! Reads an operator's certificate, key and CA from PEM files, to connect to a manager's port.

use std::path::{Path, PathBuf};

use keyhole_domain::decode_text;
use keyhole_proto::v1::LogInRequest;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_wire::file;
use keyhole_wire::pem;
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, IdentityError, LiveTls, connect};
use zeroize::Zeroizing;

use crate::options::global::GlobalOptions;

/// Reads the files of `--cert`, `--key` and `--ca`. All three are required.
pub(crate) fn load(global: &GlobalOptions) -> Result<LiveTls, Failure> {
    let cert_file = required("cert", &global.cert)?;
    let chain = certificates(cert_file)?;
    let roots = certificates(required("ca", &global.ca)?)?;
    let key_file = required("key", &global.key)?;
    expect_file("key", key_file)?;
    let identity = Identity::new(chain, private_key(key_file)?).map_err(|error| match error {
        IdentityError::Key(_) => unusable(key_file, error),
        error => unusable(cert_file, error),
    })?;
    LiveTls::new(Some(identity), roots).map_err(Failure::new)
}

/// Exchanges the token of a pod for a certificate. Its key is never written anywhere.
pub(crate) async fn log_in(
    global: &GlobalOptions,
    address: &str,
    token_file: &Path,
) -> Result<LiveTls, Failure> {
    let mut roots = certificates(required("ca", &global.ca)?)?;
    expect_file("pod-token", token_file)?;
    let bytes = read_file(token_file)?;
    let token = decode_text(&bytes).map_err(|error| unusable(token_file, error))?.trim().to_owned();
    let anonymous = LiveTls::new(None, roots.clone()).map_err(Failure::new)?;
    let (channel, _) = connect(address, &anonymous)
        .await
        .map_err(|error| Failure::new(format!("cannot reach the manager at tcp://{error}")))?;
    let (key, csr) = key_and_csr().map_err(Failure::new)?;
    let issued =
        CaClient::new(channel).log_in(LogInRequest { token, csr: csr.into() }).await?.into_inner();
    roots.extend(issued.roots.into_iter().map(Vec::from));
    let chain = issued.chain.into_iter().map(Vec::from).collect();
    LiveTls::new(Some(Identity::new(chain, key).map_err(Failure::new)?), roots)
        .map_err(Failure::new)
}

fn required<'a>(option: &str, path: &'a Option<PathBuf>) -> Result<&'a Path, Failure> {
    path.as_deref().ok_or_else(|| {
        Failure::usage(format!(
            "--{option} FILE is required with tcp://: a manager's port requires an operator's --cert, --key and --ca"
        ))
    })
}

/// Refuses a path that is neither `-` nor an existing file. The message does not repeat the path.
/// Somebody may have typed a key or a passphrase where a path should be.
pub fn expect_file(option: &str, path: &Path) -> Result<(), Failure> {
    if path.as_os_str() == "-" || path.exists() {
        Ok(())
    } else {
        Err(Failure::new(format!(
            "cannot find the file given with --{option}; give the path of a file, not the file's \
             content"
        )))
    }
}

fn unusable(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot use {}: {error}", path.display()))
}

pub fn certificates(path: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    pem::certificates(&read_file(path)?).map_err(|error| unusable(path, error))
}

fn private_key(path: &Path) -> Result<SecretBytes, Failure> {
    pem::private_key(&read_file(path)?).map_err(|error| unusable(path, error))
}

fn read_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    file::read_file(path, file::MAX_CREDENTIAL_BYTES).map_err(|error| unusable(path, error))
}
