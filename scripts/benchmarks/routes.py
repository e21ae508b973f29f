"""How soon a changed route of the ingress is live on all hosts: `scripts/bench routes`.

Five agents with plain processes as tasks. The time runs from sending the deploy, to each agent in turn, until the last
host has answered by the new route, over HTTPS with a certificate for the name.
"""

import argparse
import json
import socket
import ssl
import sys
import time
from functools import partial

from benchmarks.report import Row, finish, row
from lab import image
from lab.cluster import Cluster, cluster, eventually

HOSTS, PORT = 5, 8443
LIVE_MS_MAX = 500
POLL_S = 0.005


def compose(name: str, routes: int) -> str:
    hosts = [name, *(f"other{number}.internal" for number in range(routes - 1))]
    web = {"image": image.NAME, "command": ["web"], "x-swarmlet": {"ingress": {"host": hosts, "port": 8080}}}
    return json.dumps({"services": {"web": web}})


def answers(address: str, name: str, context: ssl.SSLContext) -> bool:
    with socket.create_connection((address, PORT), 5) as plain, context.wrap_socket(plain, server_hostname=name) as tls:
        tls.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n".encode())
        return tls.recv(12) == b"HTTP/1.1 200"


def measure(made: Cluster, routes: int, rounds: int) -> list[Row]:
    made.deploy("bench", compose("first.internal", routes))
    made.wait_converged("bench")
    authority = eventually("there is an authority", lambda: made.agents[0].get("/v1/certificate-authority"))
    context = ssl.create_default_context(cadata=authority["certificate"])

    def wait_live(name: str) -> None:
        for address in made.addresses:
            eventually(f"{address} answers for {name}", partial(answers, address, name, context), 30, POLL_S)

    wait_live("first.internal")
    took_ms = []
    for number in range(rounds):
        name, began = f"round{number}.internal", time.monotonic()
        made.deploy("bench", compose(name, routes), made.agents[number % HOSTS])
        wait_live(name)
        took_ms.append((time.monotonic() - began) * 1000)
    return [
        row(f"one route of {routes} changed, live on {HOSTS} hosts", took_ms, "ms", at_most=LIVE_MS_MAX),
        row("  the slowest change", [max(took_ms)], "ms"),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench routes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for all agents")
    given = parser.parse_args()
    settings = ["ingress.http_port=0", f"ingress.https_port={PORT}", *given.set]
    with cluster(HOSTS, "process") as made:
        made.start(*(word for each in settings for word in ("--set", each)))
        return finish("routes", [*measure(made, 10, given.rounds), *measure(made, 500, given.rounds)])


if __name__ == "__main__":
    sys.exit(main())
