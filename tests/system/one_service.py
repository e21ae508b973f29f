"""A single-service stack on real hosts, and helpers that access its container without going through the agent."""

import json
from pathlib import Path
from typing import Any

from lab.cluster import Agent, Cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run

APP = "shop.app"
PORT = 8091


def deploy(
    agent: Agent, folder: Path, check: bool = True, detach: bool = False, beside: Any = None, **service: Any
) -> Any:
    """Deploy the stack `shop` with the service `app`, and with `side` if `beside` is given."""
    compose = folder / "compose.yaml"
    common = {"image": "swarmlet-demo:latest", "pull_policy": "never", "stop_grace_period": "1s", "init": False}
    services = {"app": common | service, **({"side": common | beside} if beside else {})}
    compose.write_text(json.dumps({"services": services}))
    return agent.cli("deploy", *(["--detach"] if detach else []), "shop", "-f", str(compose), check=check)


def pinned(agent: Agent) -> dict[str, Any]:
    return {"placement": {"constraints": [f"node.hostname=={agent.name}"]}}


def host_of(agent: Agent) -> NamespaceHost:
    assert isinstance(agent.host, NamespaceHost)
    return agent.host


def only_task(cluster: Cluster, agent: Agent | None = None) -> dict[str, Any]:
    tasks: list[dict[str, Any]] = eventually("its task is known", lambda: cluster.tasks(APP, agent=agent))
    (task,) = tasks
    return task


def container_of(agent: Agent, task: str) -> str:
    (container,) = run(*host_of(agent).podman(), "ps", "-q", "--filter", f"label=io.swarmlet.task={task}").split()
    return container


def inspect_container(agent: Agent, container: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run(*host_of(agent).podman(), "container", "inspect", container))[0]
    return found


def in_container(agent: Agent, task: str, *argv: str) -> str:
    return run(*host_of(agent).podman(), "exec", container_of(agent, task), *argv, check=False)


def restore(cluster: Cluster) -> None:
    """Start all stopped agents and remove all stacks."""
    for agent in cluster.agents:
        if agent not in cluster.alive():
            agent.start(cluster.addresses)
    cluster.wait_formed(30)
    for stack in cluster.agents[0].get("/v1/stacks")["items"]:
        cluster.agents[0].cli("rm", stack["name"], "--yes")
