"""A process that obeys `tests/tests/truth.rs`, and tells it which versions of a secret it really has.

Usage: holder.py SOCKET FILE [STATE]. The content of the file is its version. Each process has its own
connection to the test. It answers each order, and a new process begins, with a line: its pid, its parent's
pid, and its versions.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading

SOCKET, FILE = sys.argv[1:3]
# How many processes hand their memory on to a child and end, one after the other.
RELAY_LENGTH = 40


class Holder:
    """The memory of this process. Version 0 is none."""

    def __init__(self, own: int, from_child: int, descriptors: list[int]) -> None:
        self.own = own
        self.from_child = from_child
        self.descriptors = descriptors
        self.connect()

    def connect(self) -> None:
        self.connection = socket.socket(socket.AF_UNIX)
        self.connection.connect(SOCKET)

    def tell(self) -> None:
        numbers = [os.getpid(), os.getppid(), self.own, self.from_child]
        for descriptor in self.descriptors:
            # A descriptor is dead after its node has stopped.
            with contextlib.suppress(OSError):
                numbers.append(int(os.pread(descriptor, 16, 0)))
        self.connection.sendall(" ".join(map(str, numbers)).encode() + b"\n")

    def is_child(self) -> bool:
        """Forks. The child gets a connection of its own."""
        if os.fork() != 0:
            return False
        self.connection.close()
        self.connect()
        return True

    def read(self) -> None:
        self.keep()
        os.close(self.descriptors.pop())

    def keep(self) -> None:
        descriptor = os.open(FILE, os.O_RDONLY)
        os.set_inheritable(descriptor, True)
        self.descriptors.append(descriptor)
        self.own = int(os.read(descriptor, 16))
        self.from_child = 0

    def close(self) -> None:
        while self.descriptors:
            with contextlib.suppress(OSError):
                os.close(self.descriptors.pop())

    def thread(self) -> None:
        thread = threading.Thread(target=self.read)
        thread.start()
        thread.join()

    def substitute(self) -> None:
        """As `x=$(cat FILE)`."""
        self.from_child = int(subprocess.check_output(["cat", FILE]))

    def pipe(self) -> None:
        """As `cat FILE | holder &`."""
        self.from_child = 0
        output, into = os.pipe()
        cat = subprocess.Popen(["cat", FILE], stdout=into)
        os.close(into)
        if self.is_child():
            self.from_child = int(os.read(output, 16))
        else:
            cat.wait()
        os.close(output)

    def fork(self) -> None:
        self.is_child()

    def daemon(self) -> None:
        if os.fork() == 0:
            os.setsid()
            if not self.is_child():
                os._exit(0)

    def relay(self) -> None:
        self.connection.close()
        for _ in range(RELAY_LENGTH):
            if os.fork() != 0:
                os._exit(0)
        self.connect()

    def exec(self) -> None:
        state = json.dumps([self.own, self.from_child, self.descriptors])
        os.execv(sys.executable, [*sys.orig_argv[: -len(sys.argv)], *sys.argv[:3], state])

    def forget(self) -> None:
        """A descendant has read. Guarantee G30 exempts what an earlier one has brought."""
        self.from_child = 0

    def look(self) -> None:
        pass

    def end(self) -> None:
        os._exit(0)


holder = Holder(*json.loads(sys.argv[3])) if len(sys.argv) > 3 else Holder(0, 0, [])
holder.tell()
while order := holder.connection.recv(64).decode().strip():
    getattr(holder, order)()
    holder.tell()
