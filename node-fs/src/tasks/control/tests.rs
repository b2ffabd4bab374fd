//! Tests that the control socket serves only root.

use super::*;

#[test]
fn a_caller_without_peer_credentials_is_refused() {
    let status = require_root(Request::new(())).unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let mut request = Request::new(());
    request.extensions_mut().insert(UdsConnectInfo { peer_addr: None, peer_cred: None });
    assert_eq!(require_root(request).unwrap_err().code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
#[ignore = "needs root"]
async fn root_is_recognised_by_its_peer_credentials() {
    let (ours, _theirs) = tokio::net::UnixStream::pair().unwrap();
    let mut request = Request::new(());
    let peer_cred = ours.peer_cred().ok();
    request.extensions_mut().insert(UdsConnectInfo { peer_addr: None, peer_cred });
    assert!(require_root(request).is_ok(), "the tests run as root");
}

#[test]
fn the_timeout_has_a_default_and_a_maximum() {
    assert_eq!(files_timeout(0), DEFAULT_FILES_TIMEOUT);
    assert_eq!(files_timeout(1500), Duration::from_millis(1500));
    assert_eq!(files_timeout(u32::MAX), MAX_FILES_TIMEOUT);
}
