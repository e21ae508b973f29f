"""Run the commands of docs/getting-started.md verbatim on three fresh hosts of each release."""

import re

import pytest

from lab import distribution
from lab.cluster import ROOT, eventually
from tests.system.fresh_hosts import PUBLIC_IMAGE, FreshHost, blocks, fresh_hosts

PAGE = ROOT / "docs/getting-started.md"
FORMED_DEADLINE_S = 60.0
"""Generous because a command takes seconds to start when three hosts share two busy CPUs."""
TOKEN = re.compile(r"swarmlet join (\S+)")

pytestmark = pytest.mark.full


def typed(hosts: list[FreshHost], where: str, commands: str) -> str:
    """Run commands on the hosts that the page names, with their real addresses, and return the last host's output."""
    message = ""
    for host in {"every": hosts, "first": hosts[:1], "other": hosts[1:], "last": hosts[-1:]}[where]:
        message = host.type(commands.replace("10.77.0.", hosts[0].address.removesuffix("1")))
        if "systemctl restart" in commands:
            wait_formed(host)
    return message


def wait_formed(host: FreshHost) -> None:
    """Wait for the cluster after a start and before the next host, as the page instructs."""
    eventually("all are alive", lambda: "3 of 3 alive" in host.type("swarmlet status", check=False), FORMED_DEADLINE_S)


@pytest.mark.parametrize("release", distribution.RELEASES)
def test_tutorial_works_from_installation_to_removal(release: str) -> None:
    try:
        follow(release)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


def follow(release: str) -> None:
    (_, install), *rest = blocks(PAGE)
    with fresh_hosts(release, 3, install) as hosts:
        first = hosts[0]
        for host in hosts:
            host.type(f"systemctl start podman.socket; podman import /root/image.tar {PUBLIC_IMAGE}")
        reported: dict[str, str] = {}
        for where, commands in rest:
            if commands.startswith("swarmlet machine ls"):
                wait_formed(first)
            token = "".join(TOKEN.findall(reported.get("swarmlet init", "")))
            confirmed = re.sub("swarmlet (uninstall|machine rm)", r"\g<0> --yes", commands.replace("TOKEN", token))
            reported[commands.split("\n")[0]] = typed(hosts, where, confirmed)

        assert "runs as a service" in reported["swarmlet init"]
        assert "hello from node" in reported["swarmlet deploy hello -f docs/examples/hello/compose.yaml"]
        assert "node3" not in first.type("swarmlet machine ls")
        assert "7 of 7 ready" in first.type("swarmlet status")
        assert not [*hosts[2].root.glob("var/lib/swarmlet*"), *hosts[2].root.glob("opt/*")]
