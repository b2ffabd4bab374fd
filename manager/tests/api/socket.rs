//! Tests of the operators' socket when its path already exists.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use keyhole_manager::api::listen::{OperatorSocket, SocketError};

#[tokio::test]
async fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/manager.sock");
    let socket = OperatorSocket::bind(&path).unwrap();
    let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o660);
    assert_eq!(fs::metadata(path.parent().unwrap()).unwrap().permissions().mode() & 0o777, 0o755);
    assert!(matches!(OperatorSocket::bind(&path), Err(SocketError::InUse { .. })));
    drop(socket);
    assert!(!path.exists(), "its file goes with it");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "what a killed process leaves");
    drop(OperatorSocket::bind(&path).unwrap());
    fs::write(&path, "precious").unwrap();
    assert!(matches!(OperatorSocket::bind(&path), Err(SocketError::Occupied { .. })));
    assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
}
