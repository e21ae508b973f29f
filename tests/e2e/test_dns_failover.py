"""Three real agents keep the records in a real PowerDNS on the nodes that are alive."""

import json
import time
from pathlib import Path

import pytest

from lab import image
from lab.cluster import Agent, cluster, eventually
from lab.ports import a_free_port
from lab.power_dns import dns_server

pytestmark = [pytest.mark.root, pytest.mark.full, pytest.mark.alone]

ZONE = "example.org"
SHOP, THEIRS = f"shop.{ZONE}", f"theirs.{ZONE}"
WITHIN_S = 120.0
LEAVES_WITHIN_S = 30.0


def test_dead_server_leaves_the_records_and_returns_but_nothing_changes_without_a_quorum(
    tmp_path: Path, record_property
) -> None:
    with dns_server(tmp_path, ZONE) as dns, cluster(3, "process") as lab:
        ports = f"--set=ingress.http_port={a_free_port()}", f"--set=ingress.https_port={a_free_port()}"
        lab.start(*ports, timeout_s=WITHIN_S)

        def wait_for_records() -> None:
            alive = {agent.host.address for agent in lab.alive()}
            eventually(f"the records are {alive}", lambda: dns.resolve(SHOP) == alive, WITHIN_S, 0.2)

        def shows(agent: Agent, path: str, text: str) -> bool:
            return text in json.dumps(agent.get(path))

        dns.set_record(ZONE, SHOP, "A", lab.addresses[0])
        dns.set_record(ZONE, THEIRS, "A", "198.51.100.1")
        ingress = {"host": [SHOP, THEIRS], "port": 8080}
        web = {"image": image.NAME, "command": ["web"], "x-swarmlet": {"ingress": ingress}}
        lab.deploy("shop", json.dumps({"services": {"web": web}}))
        first = lab.agents[0]
        first.cli("secret", "create", "dns", "--command", f"printf '{dns.describe_api('wrong')}'")
        first.cli("cluster", "settings", "set", "ingress.acme.dns_from=dns", f'ingress.dns_hosts=["*.{ZONE}"]')
        for agent in lab.agents:
            eventually("status has the error", lambda agent=agent: shows(agent, "/v1/status", "status 401"), WITHIN_S)
        first.cli("secret", "rotate", "dns", "--command", f"printf '{dns.describe_api()}'")
        wait_for_records()
        assert f"DNS records of {SHOP}: {' '.join(lab.addresses)}" in first.cli("network", "ingress", "ls").stdout
        eventually("the foreign name is an alert", lambda: shows(first, "/v1/alerts", "198.51.100.1"), WITHIN_S)

        for role in ("follower", "leader"):
            leader = lab.leader()
            victim = next(agent for agent in lab.agents if (agent is leader) == (role == "leader"))
            lost_at = time.monotonic()
            victim.lose_host()
            wait_for_records()
            left_after_s = time.monotonic() - lost_at
            victim.start(lab.addresses, *ports)
            wait_for_records()
            record_property(role, f"left after {left_after_s:.1f} s, back after {time.monotonic() - lost_at:.1f} s")
            assert left_after_s < LEAVES_WITHIN_S

        leader = lab.leader()
        lab.cut_power([agent for agent in lab.agents if agent is not leader])
        unchanged_until = time.monotonic() + LEAVES_WITHIN_S

        def is_decided() -> bool:
            return dns.resolve(SHOP) != set(lab.addresses) or time.monotonic() > unchanged_until

        eventually("a removal is overdue", is_decided, WITHIN_S, 0.2)
        assert (dns.resolve(SHOP), dns.resolve(THEIRS)) == (set(lab.addresses), {"198.51.100.1"})
