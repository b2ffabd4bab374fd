"""A WSGI application that reads its secret when it is loaded, and serves the value. Some values are bad."""

import sys
import time
from collections.abc import Callable
from pathlib import Path

VALUE = Path("/run/secrets/pw").read_text()

if VALUE.startswith("raise"):
    raise ValueError("the value is bad")
if VALUE.startswith("exit"):
    sys.exit(1)
if VALUE.startswith("hang"):
    time.sleep(9999)


def app(_request: object, start: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    if VALUE.startswith("500"):
        start("500 Internal Server Error", [])
        return []
    start("200 OK", [])
    return [VALUE.encode()]
