"""What security costs a deploy of 30 replicas: this release with all of it on, beside the last commit that had none.

On: node certificates, the API over TLS with a deployer's token, the audit log, `baseline` and rules in CEL, a sealed
secret in each task, the containers' defaults. The clusters of three hosts get the same file over TCP, and take turns.

All else that changed since that commit counts, too, for better or worse. So a third cluster runs this release with all
off that can be: a shared key, no TLS at the API, no policy. It still seals the secret and gives containers defaults.
"""

import argparse
import http.client
import json
import re
import ssl
import sys
from contextlib import closing

from benchmarks.deploy import REPAIR_DEADLINE_S, TASKS, Swarmlet, compose, say, timed
from benchmarks.report import finish, ratio_row, row
from lab.cluster import Cluster, cluster, eventually
from lab.hosts import why_no_namespaces
from lab.release import earlier, why_not_in_history
from lab.workspace import run

WITHOUT = "cd8b87d5"
RATIO_MAX = 1.10
API_PORT = 8420
OPEN_API = ("--set", f"api.listen=0.0.0.0:{API_PORT}")
RULES = ("service.replicas <= 100", "service.ports.all(p, p.published >= 1024)", "service.image.contains('demo')")
STACK = compose().replace("    deploy:", "    secrets: [word]\n    deploy:") + "secrets: {word: {environment: WORD}}\n"
POLL_S = 0.05


class Deployer:
    def __init__(self, made: Cluster, token: str, tls: ssl.SSLContext | None = None) -> None:
        self._cluster, self._token, self._tls = made, token, tls
        self.times_s: list[float] = []

    def measure(self) -> None:
        party, asked = Swarmlet(self._cluster), self._cluster.leader()

        def deploy() -> None:
            self._put(asked.host.address)
            eventually("all tasks run", lambda: party.running(asked) == TASKS, REPAIR_DEADLINE_S, POLL_S)

        self.times_s.append(timed(deploy))
        party.remove()
        for host in self._cluster.hosts:  # or the other cluster pays for it
            eventually("no container is left", lambda host=host: not run(*host.podman(), "ps", "-aq").strip(), 60, 0.2)

    def _put(self, address: str) -> None:
        if self._tls is None:
            connection = http.client.HTTPConnection(address, API_PORT, timeout=30)
        else:
            connection = http.client.HTTPSConnection(address, API_PORT, timeout=30, context=self._tls)
        body = json.dumps({"compose": STACK, "variables": {"WORD": "a secret"}, "files": {}})
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        with closing(connection):
            connection.request("PUT", "/v1/stacks/bench", body, headers)
            response = connection.getresponse()
            assert response.status < 300, response.read()


def secured(made: Cluster) -> Deployer:
    made.policy_level = "baseline"
    made.start(*OPEN_API)
    admin = made.leader()
    for number, rule in enumerate(RULES):
        admin.cli("policy", "add-rule", f"rule{number}", rule)
    (token,) = re.findall(r"swapi_\S+", admin.cli("access", "token", "bench", "--role", "deployer").stdout)
    return Deployer(made, token, ssl.create_default_context(cadata=admin.cli("access", "roots").stdout))


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench security", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    rounds = parser.parse_args().rounds
    if reason := why_no_namespaces() or why_not_in_history(WITHOUT):
        sys.exit(f"bench: {reason}")
    with (
        cluster(3, "podman") as present,
        cluster(3, "podman", earlier(WITHOUT)) as former,
        cluster(3, "podman", shared_key=True) as plain,
    ):
        former.start(*OPEN_API)
        plain.start(*OPEN_API)
        parties = [secured(present), Deployer(former, former.token), Deployer(plain, plain.token)]
        for number in range(rounds + 1):  # the first makes the networks, and does not count
            first = number % len(parties)
            for each in parties[first:] + parties[:first]:
                each.measure()
            say(f"round {number}: {', '.join(f'{each.times_s[-1]:.2f} s' for each in parties)} (with, without, off)")
        assert "stacks/bench" in present.leader().cli("audit", "--output", "json").stdout
    ours, theirs, off = (each.times_s[1:] for each in parties)
    rows = [
        row(f"{TASKS} replicas run", ours, "s", peer=WITHOUT, peer_samples=theirs),
        ratio_row("with security, to without", ours, WITHOUT, theirs, RATIO_MAX),
        ratio_row("with security, to switched off", ours, "this release", off, RATIO_MAX),
    ]
    return finish("security", rows)


if __name__ == "__main__":
    sys.exit(main())
