"""`swarmlet machine` on servers in different places: what it refuses, and that what it calls ready runs an application.

The tests of one lab continue one story, in order.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import ROOT, SWARMLET
from lab.distribution import CantBeHad
from lab.internet import CLOUD, HOME, IPV6_ONLY, PUBLIC, Internet, Site
from lab.projects import install_podman
from lab.registry import registry
from lab.servers import Server, ServerLab, server_lab
from lab.upstream import MAPPING, stand_ins
from lab.workspace import run
from swarmlet.features.machines.commands.provisioning.readiness import STACK

WITHIN_S = 900.0
ALL_PORTS = "TCP 8421, TCP 8422 and UDP 8421"
ORACLE_RULES = """
iptables -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A INPUT -i lo -j ACCEPT
for port in 22 80 443 8080 8421 8422; do iptables -A INPUT -p tcp --dport $port -j ACCEPT; done
iptables -A INPUT -p udp --dport 8421 -j ACCEPT
iptables -A INPUT -j REJECT --reject-with icmp-host-prohibited
iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited
"""
TRACES = "ls -d /opt/swarmlet /etc/swarmlet /run/swarmlet*; ss -Hlntu | grep :842; systemctl | grep swarmlet"

pytestmark = [pytest.mark.full, pytest.mark.alone]


class Laptop:
    """The CLI, and a server at each site."""

    def __init__(self, lab: ServerLab, names: Sequence[str]) -> None:
        self.lab, self.environment = lab, dict(lab.environment)
        self.servers = {name: lab.create(name, preinstalled=True) for name in names}

    def run(self, *arguments: str, status: int = 0) -> str:
        done = subprocess.run(
            [SWARMLET, *arguments], env=self.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, timeout=2 * WITHIN_S, check=False,
        )  # fmt: skip
        sys.stdout.write(f"$ swarmlet {' '.join(arguments)}\n{done.stdout}")
        assert done.returncode == status, done.stdout
        return done.stdout

    def read(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--output=json"))

    def set_up(self, verb: str, *names: str, status: int = 0) -> str:
        return self.run("machine", verb, *(f"root@{format_host(self.servers[name])}" for name in names), status=status)

    def refuse(self, verb: str, *names: str) -> str:
        """Return the error of a setup that must leave no trace on its hosts."""
        error = self.set_up(verb, *names, status=1)
        assert [self.servers[name].run(f"set +e; {TRACES}", check=False) for name in names] == [""] * len(names)
        return error


def format_host(server: Server) -> str:
    return f"[{server.address}]" if ":" in server.address else server.address


@contextmanager
def a_laptop(**sites: Site) -> Iterator[Laptop]:
    try:
        with server_lab(sites=list(sites.values())) as lab:
            yield Laptop(lab, list(sites))
    except CantBeHad as reason:
        pytest.skip(str(reason))


@contextmanager
def firewall(server: Server, rule: str, hook: str = "input priority 0") -> Iterator[None]:
    server.run(f"nft 'table inet test {{ chain wall {{ type filter hook {hook}; {rule}; }}; }}'")
    try:
        yield
    finally:
        server.run("nft delete table inet test")


def check_guestbook(laptop: Laptop, folder: Path) -> None:
    """Deploy the example with one part on each node, and sign it through every node."""
    network, names = laptop.lab.network, list(laptop.servers)
    assert isinstance(network, Internet)
    (folder / "images").symlink_to(stand_ins())
    project = shutil.copytree(ROOT / "docs/examples/guestbook", folder / "guestbook")
    places = {
        "proxy": f"node.hostname == {names[1]}",
        "app": f"node.hostname != {names[-1]}",
        "db": f"node.hostname == {names[-1]}",
    }
    services = {name: {"deploy": {"placement": {"constraints": [place]}}} for name, place in places.items()}
    (project / "places.yaml").write_text(json.dumps({"services": services}))
    with registry(folder, network.gateway) as (address, registries):
        registries.write_text(MAPPING.format(address=address))
        laptop.environment |= {
            "PATH": f"{install_podman(laptop.lab.workspace.path / 'dev')}:{laptop.environment['PATH']}",
            "SWARMLET_BUILD_ENGINE": "podman",
            "CONTAINERS_REGISTRIES_CONF": str(registries),
            "DB_PASSWORD": "secret",
            **dict.fromkeys(("no_proxy", "NO_PROXY"), network.gateway),
        }
        # Loaded into the cluster, since hosts without IPv4 cannot reach the lab's registry.
        for image in ("docker.io/library/nginx:alpine", "docker.io/library/postgres:17"):
            archive = folder / "image.tar"
            for command in (["pull", "--quiet", image], ["save", "--quiet", f"--output={archive}", image]):
                subprocess.run(["podman", *command], env=laptop.environment, check=True)
            laptop.run("image", "load", str(archive))
            archive.unlink()
        laptop.run("deploy", "guestbook", "-f", str(project / "compose.yaml"), "-f", str(project / "places.yaml"))

    assert {task["node"] for task in laptop.read("ps", "guestbook")} == set(names)
    for count, (name, server) in enumerate(laptop.servers.items(), start=1):
        page = run(
            "curl", "-fsS", "--noproxy", "*", "-m", "60", "-d", f"name={name}", f"http://{format_host(server)}:8080/"
        )
        assert page.splitlines()[:-1] == names[:count]


def test_guestbook_runs_on_a_cluster_without_ipv4(tmp_path: Path) -> None:
    with a_laptop(one=IPV6_ONLY, two=IPV6_ONLY, three=IPV6_ONLY) as laptop:
        assert "1 machine ready" in laptop.set_up("init", "one")
        assert "2 machines ready" in laptop.set_up("add", "two", "three")

        check_guestbook(laptop, tmp_path)


@pytest.fixture(scope="module")
def laptop() -> Iterator[Laptop]:
    with a_laptop(public=PUBLIC, cloud=CLOUD, home1=HOME, home2=HOME) as laptop:
        yield laptop


def test_home_server_is_refused_as_the_founder(laptop: Laptop) -> None:
    error = laptop.refuse("init", "home1", "public", "home2")

    assert re.search(f"accepts no connection at .*192.168.1.10 on {ALL_PORTS}.* list public first\n$", error)


@pytest.mark.parametrize(("rule", "port"), [("tcp dport 8422 drop", "TCP 8422"), ("udp dport 8421 drop", "UDP 8421")])
def test_closed_port_is_refused(laptop: Laptop, rule: str, port: str) -> None:
    with firewall(cloud := laptop.servers["cloud"], f'iifname "eth0" {rule}'):
        error = laptop.refuse("init", "public", "cloud")

    assert f"public cannot reach cloud at {cloud.address} on {port}: allow {ALL_PORTS}" in error


def test_port_in_use_and_overlapping_route_are_refused(laptop: Laptop) -> None:
    server = laptop.servers["public"]
    server.run("systemd-run --unit=other systemd-socket-activate -l 8423 -l 80 true; ip route add 10.210.7.0/24 dev lo")
    try:
        error = laptop.set_up("init", "public", status=1)
    finally:
        server.run("systemctl stop other; ip route del 10.210.7.0/24")

    assert "uses TCP port 8423" in error and "uses TCP port 80" in error
    assert "overlaps its route to 10.210.7.0/24" in error


def test_rejecting_firewall_is_refused_with_a_fix(laptop: Laptop) -> None:
    """The fix stays, so the later tests show that it works."""
    cloud = laptop.servers["cloud"]
    cloud.run(f"{ORACLE_RULES}\nmv /usr/sbin/nft /root")
    try:
        without_nft = laptop.refuse("init", "cloud")
    finally:
        cloud.run("mv /root/nft /usr/sbin")

    error = laptop.refuse("init", "cloud")

    commands = re.findall("'(iptables [^']*)'", error)
    assert "a firewall on this node drops traffic from its tasks" in error
    assert commands == re.findall("'(iptables [^']*)'", without_nft)
    cloud.run("\n".join(commands))


def test_server_behind_nat_founds_a_cluster_at_its_public_address(laptop: Laptop) -> None:
    assert "1 machine ready" in laptop.set_up("init", "cloud")

    assert laptop.read("machine", "inspect", "cloud")["address"] == f"{laptop.servers['cloud'].address}:8421"
    assert laptop.read("ls") == []


@pytest.mark.parametrize("verdict", ["drop", "reject"])
def test_closed_port_of_a_member_is_refused(laptop: Laptop, verdict: str) -> None:
    with firewall(cloud := laptop.servers["cloud"], f'iifname "eth0" tcp dport 8422 {verdict}'):
        error = laptop.refuse("add", "public")

    assert re.search(f"public cannot reach cloud at {cloud.address} on TCP 8422: allow {ALL_PORTS}", error)


def test_host_whose_containers_are_cut_off_is_not_ready_until_that_is_corrected(laptop: Laptop) -> None:
    with firewall(laptop.servers["public"], "ip saddr 10.210.0.0/16 th dport 53 drop", "prerouting priority -300"):
        error = laptop.set_up("add", "public", status=1)

    assert "public: a container there cannot reach a service on cloud" in error and "machine ready" not in error
    assert STACK not in laptop.run("ls")
    assert "1 machine ready; nothing was changed" in laptop.set_up("add", "public")


def test_home_servers_become_outbound_only_workers(laptop: Laptop) -> None:
    output = laptop.set_up("add", "home1", "home2")

    assert output.count("works over connections that it opens") == 2 and "2 machines ready" in output
    nodes = {node["name"]: (node["node_role"], node["is_outbound_only"]) for node in laptop.read("machine", "ls")}
    assert nodes == {
        "public": ("voter", False),
        "cloud": ("voter", False),
        "home1": ("node", True),
        "home2": ("node", True),
    }


def test_cordoned_host_is_not_called_ready(laptop: Laptop) -> None:
    laptop.run("machine", "cordon", "home1")
    try:
        output = laptop.set_up("add", "home1")
    finally:
        laptop.run("machine", "uncordon", "home1")

    assert "home1 was not tested with a container: it is cordoned" in output and "0 machines ready" in output


def test_guestbook_runs_across_all_four(laptop: Laptop, tmp_path: Path) -> None:
    check_guestbook(laptop, tmp_path)
