"""On three real hosts, a deploy does what the plan predicted."""

import json
from collections import Counter
from pathlib import Path

import pytest
import yaml

from lab.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.shared_cluster]

STACK = """
services:
  db:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [sleep, "600"]
    stop_grace_period: 0s
  web:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [sleep, "600"]
    stop_grace_period: 0s
    depends_on: {db: {condition: service_healthy}}
    deploy: {replicas: 4}
    secrets: [key]
  each:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [sleep, "600"]
    stop_grace_period: 0s
    deploy: {mode: global}
secrets: {key: {file: key}}
"""


@pytest.fixture
def compose(tmp_path: Path) -> Path:
    (tmp_path / "key").write_text("hunter2")
    file = tmp_path / "compose.yaml"
    file.write_text(STACK)
    return file


def running(cluster: Cluster) -> Counter[tuple[str, str]]:
    return Counter((task["service"], task["node"]) for task in cluster.tasks())


def planned(plan: dict, action: str) -> Counter[tuple[str, str]]:
    return Counter((task["service"], task["node"]) for task in plan["tasks"] if task["action"] == action)


def spread(tasks: Counter[tuple[str, str]]) -> list[tuple[str, int]]:
    """Return each service's task counts without node names, since the choice between equally good nodes is free."""
    return sorted((service, count) for (service, _), count in tasks.items())


def test_a_deploy_does_what_was_planned(three_hosts: Cluster, compose: Path) -> None:
    first, second, third = three_hosts.agents

    # A new stack: the tasks and their distribution.
    plan = json.loads(first.cli("plan", "shop", "-f", str(compose), "--output", "json").stdout)
    assert three_hosts.tasks() == [], "nothing is done"
    second.cli("deploy", "shop", "-f", str(compose))
    assert plan["settled"] and spread(planned(plan, "create")) == spread(running(three_hosts))
    assert sum(running(three_hosts).values()) == 1 + 4 + 3

    # Nothing to do.
    nothing = third.cli("plan", "shop", "-f", str(compose), "--detailed-exitcode")
    assert nothing.stdout.endswith("shop: nothing to do\n")

    # An update: which tasks are replaced, stopped or kept, without revealing the secret.
    before = {task["id"]: task for task in three_hosts.tasks()}
    (compose.parent / "key").write_text("hunter3")
    compose.write_text(
        STACK.replace("  each:", "    environment: {A: '1'}\n  each:").replace(
            "db:\n    image", "db:\n    deploy: {replicas: 2}\n    image"
        )
    )
    done = third.cli("plan", "shop", "-f", str(compose), "--detailed-exitcode", "--output", "json", check=False)
    plan = json.loads(done.stdout)
    assert done.returncode == 2 and "hunter" not in done.stdout and "aHVudGVy" not in done.stdout
    assert {service["name"]: service["action"] for service in plan["services"]} == {
        "db": "change", "each": "unchanged", "web": "change"
    }  # fmt: skip
    third.cli("deploy", "shop", "-f", str(compose))
    after = {task["id"]: task for task in three_hosts.tasks(agent=third)}
    new = Counter((task["service"], task["node"]) for id_, task in after.items() if id_ not in before)
    assert spread(planned(plan, "create") + planned(plan, "replace")) == spread(new)
    assert {task["replaces"] for task in plan["tasks"] if task["replaces"]} == before.keys() - after.keys()

    # The deployed stack can be exported, without its secret.
    manifests = second.cli("kubernetes", "export", "shop").stdout
    documents = {
        (document["kind"], document["metadata"]["name"]): document for document in yaml.safe_load_all(manifests)
    }
    assert {("Deployment", "web"), ("Deployment", "db"), ("DaemonSet", "each"), ("Secret", "web-secrets")} <= set(
        documents
    )
    assert documents["Deployment", "web"]["spec"]["replicas"] == 4
    assert "hunter" not in manifests and "aHVudGVy" not in manifests

    # Unplaceable tasks, with each node's reason.
    compose.write_text(STACK.replace("replicas: 4", "replicas: 4, resources: {reservations: {memory: 900g}}"))
    hopeless = first.cli("plan", "shop", "-f", str(compose), check=False)
    assert hopeless.returncode == 1
    shown = hopeless.stdout
    assert all(f"{agent.name}: needs 900 GiB of memory" in shown for agent in three_hosts.agents)
    assert "it would not converge to the desired state" in shown

    first.cli("rm", "shop", "--yes")
