//! Lets root renew an expired certificate through the socket of this machine's manager.

use std::path::Path;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::http2;
use crate::tls::Identity;
use crate::tls::certificate::csr_for_key;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The new certificate is for the key of `identity`.
pub async fn renew_locally(socket: &Path, identity: &Identity) -> Result<v1::Certificate, Status> {
    let unavailable = |error: &dyn std::fmt::Display| Status::unavailable(error.to_string());
    let request = v1::RenewLocallyRequest {
        certificate: identity.chain().next().unwrap_or_default().to_vec().into(),
        csr: csr_for_key(identity.key())
            .map_err(|error| Status::internal(error.to_string()))?
            .into(),
    };
    let call = async {
        let stream = UnixStream::connect(socket).await.map_err(|error| unavailable(&error))?;
        let endpoint = Endpoint::from_static("http://keyhole.invalid");
        let channel =
            http2::handshake(endpoint, stream).await.map_err(|error| unavailable(&error))?;
        Ok(CaClient::new(channel).renew_locally(request).await?.into_inner())
    };
    tokio::time::timeout(TIMEOUT, call).await.map_err(|elapsed| unavailable(&elapsed))?
}
