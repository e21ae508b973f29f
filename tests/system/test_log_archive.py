"""The log archive and its sink, with real containers on a worker."""

import json
from typing import Any

import pytest

from lab.cluster import cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run
from tests.features.logs.log_builders import a_sink
from tests.system.test_deaths import PASSWORD, PATIENCE_S, a_service

pytestmark = pytest.mark.full

DEPLOYS, LINES = 6, 12_000
COUNTER = (
    "n=0; say() { seq $((n + 1)) $1; n=$1; }; echo $(cat /run/secrets/key) $DB_PASSWORD;"
    f"trap 'say 300' USR1; trap 'for to in $(seq 1000 1000 {LINES}); do say $to; sleep 0.3; done; exit' TERM;"
    "say 200; while :; do sleep 600 & wait; done"
)
"""Its last lines, written while it stops, rotate a log of 256 KiB."""


def test_every_line_is_kept_and_shipped_through_deploys_a_restart_rotations_and_a_sink_outage() -> None:
    with cluster(2, "podman", workers=1) as lab:
        lab.start()
        voter, worker = lab.agents
        assert isinstance(worker.host, NamespaceHost)
        voter.cli("secret", "create", "key", "--stack", "count", "--command", "echo a-mounted-secret")
        gateway = run("ip", "-o", "route", "get", worker.host.address).split(" src ")[1].split()[0]

        def read(*options: str) -> list[dict[str, Any]]:
            return [json.loads(line) for line in voter.cli("logs", "count", "-o", "json", *options).stdout.splitlines()]

        def deploy(revision: int) -> None:
            service = a_service(
                f"{COUNTER} # {revision}",
                stop_grace_period="60s",
                secrets=["key"],
                environment={"DB_PASSWORD": PASSWORD},
                logging={"options": {"max-size": "256k"}},
                deploy={"placement": {"constraints": [f"node.hostname == {worker.name}"]}},
            )
            lab.deploy("count", json.dumps({"services": {"er": service}, "secrets": {"key": {"external": True}}}))
            lab.wait_converged("count", PATIENCE_S)
            path = f"/v1/stacks/count/logs?revision={revision}&grep=^200$"
            eventually("it has counted to 200", lambda: voter.get(path)["lines"], PATIENCE_S, 0.2)

        def is_alerting() -> bool:
            return any(alert["rule"] == "log-sink-failing" for alert in voter.get("/v1/alerts")["items"])

        with a_sink(gateway) as sink:
            voter.cli("cluster", "settings", "set", f"logs.sink={sink.url}")
            deploy(1)
            eventually("the sink has a line", sink.texts, PATIENCE_S)
            sink.is_responding.clear()
            deploy(2)
            deploy(3)

            path = f"/v1/stacks/count/logs?grep=^{LINES}$"
            eventually("two tasks have ended", lambda: len(voter.get(path)["lines"]) == 2, PATIENCE_S, 0.5)
            eventually(
                "one task runs", lambda: len(run(*worker.host.podman(), "ps", "-q").split()) == 1, PATIENCE_S, 0.5
            )
            worker.kill()
            run(*worker.host.podman(), "kill", "--signal", "USR1", run(*worker.host.podman(), "ps", "-q").strip())
            unreached = voter.cli("logs", "count", "--since", "1h", check=False)
            assert unreached.returncode and f"{worker.name} did not respond" in unreached.stderr
            worker.start(lab.addresses)
            lab.wait_formed()

            for revision in range(4, DEPLOYS + 1):
                deploy(revision)
            eventually("the alert fires", is_alerting, PATIENCE_S, 0.5)
            lab.remove_stacks()
            sink.is_responding.set()

            lines = read("--since", "1h")
            expected = ["${secret} ${DB_PASSWORD}", *map(str, range(1, LINES + 1))]
            assert [line["text"] for line in lines if line["stream"] == "gap"] == []
            tasks = {line["task"]: line["revision"] for line in lines}
            assert set(tasks.values()) == set(range(1, DEPLOYS + 1))
            for task in tasks:
                assert [line["text"] for line in lines if line["task"] == task] == expected
            assert {line["revision"] for line in read("--revision", "2", "-n", "5")} == {2}

            def shipped() -> set[tuple[str, str]]:
                return {(record.attributes["service.instance.id"], record.text) for record in sink.records[:]}

            everything = {(line["task"], line["text"]) for line in lines}
            eventually("the sink has every line", lambda: shipped() == everything, PATIENCE_S, 1.0)
            eventually("the alert ends", lambda: not is_alerting(), PATIENCE_S, 0.5)

        worker.stop()
        voter.cli("machine", "rm", "--force", worker.name, "--yes")
        nothing_left = voter.cli("logs", "count", check=False)
        assert nothing_left.returncode and f"{worker.name} was removed" in nothing_left.stderr
