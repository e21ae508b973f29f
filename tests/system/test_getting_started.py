"""docs/getting-started.md as a new user follows it: its commands, as printed, on three fresh hosts of each release."""

import re

import pytest

from lab import distribution
from lab.cluster import ROOT, eventually
from tests.system.fresh_hosts import PUBLIC_IMAGE, FreshHost, blocks, fresh_hosts

PAGE = ROOT / "docs/getting-started.md"
FORMED_DEADLINE_S = 60.0
"""A command takes seconds to begin where three hosts share two processors with all else."""
TOKEN = re.compile(r"swarmlet join (\S+)")

pytestmark = pytest.mark.full


def typed(hosts: list[FreshHost], where: str, commands: str) -> str:
    """On the hosts that the page says, with their own addresses; what the last one answers."""
    said = ""
    for host in {"every": hosts, "first": hosts[:1], "other": hosts[1:], "last": hosts[-1:]}[where]:
        said = host.type(commands.replace("10.77.0.", hosts[0].address.removesuffix("1")))
        if "systemctl restart" in commands:
            wait_formed(host)
    return said


def wait_formed(host: FreshHost) -> None:
    """As the page says: a few seconds after the start, and before the next host."""
    eventually("all are alive", lambda: "3 of 3 alive" in host.type("swarmlet status", check=False), FORMED_DEADLINE_S)


@pytest.mark.parametrize("release", distribution.RELEASES)
def test_the_page_leads_from_fresh_hosts_to_a_first_stack_and_back(release: str) -> None:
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
        said: dict[str, str] = {}
        for where, commands in rest:
            if commands.startswith("swarmlet node ls"):
                wait_formed(first)
            token = "".join(TOKEN.findall(said.get("swarmlet init", "")))
            said[commands.split("\n")[0]] = typed(hosts, where, commands.replace("TOKEN", token))

        assert "runs as a service" in said["swarmlet init"]
        assert "hello from node" in said["swarmlet deploy hello -f docs/examples/hello/compose.yaml"]
        assert "node3" not in first.type("swarmlet node ls")
        assert "7 of 7 ready" in first.type("swarmlet status")
        assert not (hosts[2].root / "var/lib/swarmlet").exists()
