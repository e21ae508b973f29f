"""HTTP requests at a steady rate, until its standard input ends: `steady.py HOST PORT RATE`.

Each request looks up the host by the C library, has a connection of its own, and is made once. It is sent when it is
due, whether or not earlier ones have been answered. The program prints a line as it begins, and in the end a JSON list
of `Request`s.
"""

import json
import select
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

TIMEOUT_S = 10.0
UNDER_WAY_MAX = 500


class Request(NamedTuple):
    """Times are by the monotonic clock."""

    began_at: float
    connected_at: float | None
    ended_at: float
    answer: str
    failure: str


def ask(host: str, port: int) -> Request:
    began_at, connected_at, said = time.monotonic(), None, b""
    try:
        with socket.socket() as call:
            call.settimeout(TIMEOUT_S)
            call.connect((host, port))
            connected_at = time.monotonic()
            call.sendall(b"GET / HTTP/1.0\r\n\r\n")
            while more := call.recv(4096):
                said += more
    except OSError as error:
        return Request(began_at, connected_at, time.monotonic(), "", repr(error))
    head, _, body = said.decode().partition("\r\n\r\n")
    failure = "" if head.startswith("HTTP/1.1 200") and body else f"answered {said[:40]!r}"
    return Request(began_at, connected_at, time.monotonic(), body, failure)


def main(host: str, port: int, rate: float) -> None:
    print("begun", flush=True)
    sent, due_at = [], time.monotonic()
    with ThreadPoolExecutor(UNDER_WAY_MAX) as threads:
        while not select.select([sys.stdin], [], [], max(0, due_at - time.monotonic()))[0]:
            sent.append(threads.submit(ask, host, port))
            due_at += 1 / rate
    print(json.dumps([each.result() for each in sent]))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
