//! A directory in `PATH` that the user may not search does not change why a command fails.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use keyhole_tests::{keyhole_binary, run};

#[test]
fn a_missing_command_is_not_found_although_path_has_an_unreadable_directory() {
    let directory = tempfile::tempdir().unwrap();
    let written = Command::new(keyhole_binary()).arg("launcher").arg(directory.path()).output();
    assert!(written.unwrap().status.success());
    std::os::unix::fs::symlink(keyhole_binary(), directory.path().join("keyhole")).unwrap();
    fs::write(directory.path().join("plain"), "").unwrap();
    let closed = directory.path().join("closed");
    fs::create_dir(&closed).unwrap();
    fs::set_permissions(&closed, Permissions::from_mode(0o600)).unwrap();

    for (line, code, said) in [
        ("./keyhole run --service web -- missing", 127, "missing: command not found"),
        ("./keyhole run --service web -- plain", 126, "./plain: cannot be executed"),
        ("./keyhole docker ps", 127, "docker: command not found"),
        ("./keyhole-launch -- missing", 127, "cannot execute missing: command not found"),
        ("./keyhole-launch -- plain", 126, "Permission denied"),
        ("./keyhole-launch -- closed/missing", 126, "Permission denied"),
    ] {
        let mut command = Command::new("env");
        if rustix::process::geteuid().is_root() {
            command.args(["setpriv", "--bounding-set=-all", "--inh-caps=-all", "env"]);
        }
        command.current_dir(&directory).arg("PATH=closed:.").args(line.split(' '));
        let output = run(command, b"");
        assert!(output.code == code && output.stderr.contains(said), "{line}: {output:?}");
    }
}
