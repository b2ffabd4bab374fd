"""Polls the replicas at the addresses in a file, and prints the values that they serve whenever these change."""

import socket
import sys
import time
from pathlib import Path


def ask(address: str) -> str | None:
    host, port = address.split(":")
    try:
        with socket.create_connection((host, int(port)), timeout=1) as connection:
            connection.settimeout(10)
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return connection.makefile().read().partition("\n\n")[2].strip() or None
    except OSError:
        return None


def main(file: Path) -> None:
    last = None
    while file.exists():
        values = sorted(filter(None, map(ask, file.read_text().split())))
        if values != last:
            print(*values, flush=True)
        last = values
        time.sleep(0.2)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
