"""A booted Debian with cgroup v2 alone. It has namespaces of its own, and no route leads out of them."""

import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from wait import until

ROOT = Path(__file__).resolve().parents[2]
# Where all machines have the folder that they share.
SHARED = "/tmp/test"
ENVIRONMENT = {
    "HOME": f"{SHARED}/home",
    "KUBECONFIG": f"{SHARED}/admin.conf",
    "PATH": f"{SHARED}/bin:/usr/local/bin:/usr/sbin:/usr/bin:/conda/bin",
}


def in_cgroup(cgroup: Path) -> list[str]:
    """The words that run a command in a cgroup."""
    return ["sh", "-c", 'mkdir -p "$0" && echo 0 >"$0/cgroup.procs" && exec "$@"', str(cgroup)]


class Machine:
    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.shared = folder / "shared"
        self.disk = folder / name
        self.cgroup = Path(os.environ["MACHINES_CGROUP"]) / name
        self.variables = dict(ENVIRONMENT)
        self.init_pid = ""

    def boot(self) -> None:
        unshare = ["unshare", "--cgroup", "--net", "--pid", "--mount", "--uts", "--ipc", "--fork"]
        boot = [f"{ROOT}/tests/fixtures/machine/boot", str(self.shared), os.environ["MACHINES_LAYERS"], str(self.disk)]
        with self.disk.with_suffix(".log").open("w") as log:
            command = [*in_cgroup(self.cgroup), *unshare, *boot]
            pid = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True).pid
        until(f"systemd on {self.name}", (self.cgroup / "init.scope").exists)
        self.init_pid = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
        until(f"the boot of {self.name}", lambda: self.run("systemctl is-active multi-user.target"), 180)
        self.run(f"hostname {self.name} && echo nameserver 10.0.0.1 >/etc/resolv.conf")

    def cut_power(self) -> None:
        (self.cgroup / "cgroup.kill").write_text("1")
        until(f"the end of {self.name}", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text())
        for cgroup, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(cgroup)

    def path(self, inside: str) -> Path:
        return Path(f"/proc/{self.init_pid}/root{inside}")

    def start(self, command: str, **streams: Any) -> "subprocess.Popen[str]":
        without_clock = ["setpriv", "--bounding-set", "-sys_time"]
        enter = [*in_cgroup(self.cgroup / "login"), *without_clock, "nsenter", "--target", self.init_pid, "--all"]
        environment = ["env", "-i", "-C", ENVIRONMENT["HOME"], *map("=".join, self.variables.items())]
        return subprocess.Popen([*enter, *environment, "bash", "-eo", "pipefail", "-c", command], text=True, **streams)

    def attempt(self, command: str, given: str = "") -> tuple[int, str]:
        """The exit code, and both outputs."""
        # Not a pipe, which a command in the background would keep open.
        with tempfile.TemporaryFile("w+") as output:
            process = self.start(command, stdin=subprocess.PIPE, stdout=output, stderr=output)
            process.communicate(given, timeout=330)
            output.seek(0)
            return process.returncode, output.read().strip()

    def run(self, command: str, given: str = "") -> str:
        code, output = self.attempt(command, given)
        assert code == 0, f"{command}: exit code {code}: {output}"
        return output

    def refused(self, command: str) -> str:
        code, output = self.attempt(command)
        assert code != 0, f"{command} should fail: {output}"
        return output
