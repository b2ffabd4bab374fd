"""Polls a URL, and prints a line for each request: its start, its end, its status, and what it has shown."""

import hashlib
import http.client
import ssl
import sys
import time
from urllib.parse import urlsplit

TIMEOUT = 10
# The answer is the certificate itself, which the test compares.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE


def ask(url: str) -> tuple[int, str]:
    parts = urlsplit(url)
    if parts.scheme == "https":
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(parts.netloc, timeout=TIMEOUT, context=TLS)
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=TIMEOUT)
    try:
        connection.request("GET", parts.path)
        peer = connection.sock
        certificate = peer.getpeercert(binary_form=True) if isinstance(peer, ssl.SSLSocket) else None
        response = connection.getresponse()
        body = response.read().decode(errors="replace")
        return response.status, hashlib.sha256(certificate).hexdigest() if certificate else body
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)
    finally:
        connection.close()


def main(url: str) -> None:
    while True:
        start = time.time()
        status, text = ask(url)
        print(start, time.time(), status, " ".join(text.split())[:300], flush=True)
        time.sleep(0.5)


if __name__ == "__main__":
    main(sys.argv[1])
