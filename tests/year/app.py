"""A WSGI application that answers with all that it has read at its start, after a login to its database."""
# mypy: disable-error-code="import-not-found"

from collections.abc import Callable
from pathlib import Path

import psycopg
import wsgi

URL = Path("/run/secrets/db_url").read_text()


def app(request: object, start: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    try:
        # A handshake for each request would cost more than the rest of the site.
        psycopg.connect(URL, connect_timeout=3, sslmode="disable", gssencmode="disable").close()
    except psycopg.OperationalError as error:
        start("503 Service Unavailable", [])
        is_refused = "authentication failed" in str(error) or "not permitted to log in" in str(error)
        return [b"login refused" if is_refused else b"no database"]
    return [*wsgi.app(request, start), b" ", URL.encode()]
