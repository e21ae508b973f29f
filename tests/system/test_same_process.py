"""One program reports on its own process: under Docker Compose, as a task, under a lease, and in a rehearsal."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools
from lab.cluster import eventually
from lab.docker_engine import docker_engine
from lab.hosts import NamespaceHost
from lab.published_programs import publish
from lab.upstream import Upstream
from lab.volumes import volume_cluster
from tests.system.databases import Stack
from tests.system.test_docker_parity import write_engine_settings

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

# It is the container's first process, and reads from /proc what a shell would otherwise change.
PROGRAM = r"""
{
  echo "pid|$$"
  echo "parent|$PPID"
  tr '\0' '\n' </proc/$$/environ | sed 's/^/variable /; s/=/|/'
  grep '^Sig[IB]' /proc/$$/status | sed 's/^/signals /; s/:./|/'
  sed '1d; s/^/limit /; s/   */|/' /proc/$$/limits
  awk '{ split($6, flags, ","); print "mount " $5 "|" flags[1] }' /proc/$$/mountinfo
  echo "input|$(readlink /proc/$$/fd/0)"
  echo "mask|$(umask)"
} >/tmp/new
mv /tmp/new /tmp/report
exec sleep 3600
"""
READ = "until [ -e /tmp/report ]; do sleep 0.1; done; cat /tmp/report"
ENVIRONMENT = {"discovery.type": "single-node", "my-setting": "on", "until": "own", "EMPTY": ""}
ALWAYS = {
    r"variable HOSTNAME": "Each container has its own name.",
    r"variable SWARMLET_\w+": "A task is told its service, its node and its id.",
}
FROM_DOCKER = {
    r"limit Max (open files|processes)": "The hardening guide has swarmlet's defaults.",
    r"mount /(proc|sys)/.*": "Each engine hides its own list of the kernel's files.",
    r"mount /run/\.containerenv": "Podman marks its containers with a mount, and Docker with a file.",
}
UNDER_A_LEASE = {r"mount /dev/\.swarmlet-lease": "Without this empty directory, the engine would start it unguarded."}

Report = dict[str, str]


def parse_report(text: str) -> Report:
    fields = (line.partition("|") for line in text.splitlines())
    return {key: " ".join(value.split()) for key, _, value in fields}


def list_unexplained(first: Report, second: Report, *reasons: dict[str, str]) -> list[str]:
    patterns = [pattern for group in (ALWAYS, *reasons) for pattern in group]
    keys = {key for key, _ in first.items() ^ second.items()}
    unexplained = [key for key in sorted(keys) if not any(re.fullmatch(pattern, key) for pattern in patterns)]
    return [f"{key}: {first.get(key)} or {second.get(key)}" for key in unexplained]


def describe(**environment: str) -> dict[str, Any]:
    service = {"image": "docker.io/acme/reporter:1", "command": ["sh", "/bin/start"], "volumes": ["data:/data"]}
    return {"web": {**service, "environment": ENVIRONMENT | environment, "stop_grace_period": "0s"}}


def test_a_program_sees_the_same_everywhere(tmp_path: Path) -> None:
    if reason := conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    with volume_cluster(None) as lab:
        settings = write_engine_settings(lab.workspace.path / "containers.conf")
        for host in lab.hosts:
            assert isinstance(host, NamespaceHost)
            host.engine_environment["CONTAINERS_CONF"] = str(settings)
        upstream = Upstream(lab)
        publish(upstream, "acme/reporter:1", PROGRAM)
        with docker_engine(lab.workspace, upstream.address) as docker:
            (tmp_path / "compose.yaml").write_text(json.dumps({"services": describe(), "volumes": {"data": {}}}))
            docker.compose(tmp_path, "up", "--detach")
            under_docker = parse_report(docker.compose(tmp_path, "exec", "-T", "web", "sh", "-c", READ).stdout)

        lab.start(timeout_s=60)
        plain, leased = Stack(lab, "plain", tmp_path), Stack(lab, "leased", tmp_path)
        plain.deploy(describe(), data={})
        replicated = {"x-swarmlet": {"replicas": 2}}
        leased.deploy(describe(), data=replicated)
        as_task, under_lease = (parse_report(stack.shell("web", READ)) for stack in (plain, leased))

        # The check keeps the clone until it has been read.
        leased.deploy(describe(EDIT="1"), "--rehearse", "--detach", "--check", "web sleep 600", data=replicated)
        clone = eventually("it is cloned", lambda: lab.agents[0].get("/v1/clones")["items"], 60)[0]["name"]
        in_rehearsal = parse_report(Stack(lab, clone, tmp_path).shell("web", READ))

    assert (under_docker["pid"], under_docker["variable discovery.type"]) == ("1", "single-node"), "it does report"
    assert "mount /dev/.swarmlet-lease" in under_lease, "it does run under a lease"
    assert {
        "task": list_unexplained(under_docker, as_task, FROM_DOCKER),
        "lease": list_unexplained(as_task, under_lease, UNDER_A_LEASE),
        "rehearsal": list_unexplained(under_lease, in_rehearsal, UNDER_A_LEASE),
    } == {"task": [], "lease": [], "rehearsal": []}
