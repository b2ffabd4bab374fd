"""Polls URLs, and prints how many of them serve a text whenever that number changes: poll.py TEXT URL..."""

import http.client
import sys
import time
import urllib.request


def serves(url: str, text: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return text.encode() in response.read()
    except (OSError, http.client.HTTPException):
        return False


def main(text: str, urls: list[str]) -> None:
    last = None
    while True:
        serving = sum(serves(url, text) for url in urls)
        if serving != last:
            print(serving, flush=True)
        last = serving
        time.sleep(0.5)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
