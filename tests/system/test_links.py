"""Direct kernel routing between tasks on two hosts, when both nodes allow it and the path is open.

The first two nodes trust their network; the third does not. Test order matters.
"""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from lab.cluster import Agent, Cluster, NotYet, cluster, eventually
from lab.workspace import data_plane_pids, run
from tests.system.test_names import a_server, a_service, container_of, fetch_responder, is_overheard, on

DIRECT, TRUSTING = ("--set", "proxy.direct=true"), ("--set", 'proxy.unencrypted_networks=["10.77.0.0/16"]')
LARGE_BYTES = 10 << 20
SECRET = "only-for-the-tasks"

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def linked() -> Iterator[Cluster]:
    with cluster(3, "podman") as lab:
        one, two, three = lab.agents
        run(*three.host.enter(), "ip", "link", "set", "eth0", "gso_max_segs", "1")  # as for the container below
        for agent in lab.agents:
            agent.start(lab.addresses, *DIRECT, *(() if agent is three else TRUSTING))
        lab.wait_formed()
        services = {
            "web": a_service(one.name, "sleep", "86400"),
            "db": a_server(two.name, 80),
            "far": a_server(three.name, 80),
        }
        lab.deploy("shop", json.dumps({"services": services}))
        lab.wait_converged("shop", 60)
        on(lab, "shop.db", "sh", "-c", f"busybox head -c {LARGE_BYTES} /dev/zero > /www/large")
        # Packets that the kernel has not yet segmented (GSO) would pass any MTU.
        engine, container = container_of(lab, "shop.db")
        process = run(*engine, "inspect", "--format", "{{.State.Pid}}", container).strip()
        run("nsenter", "--net", "--target", process, "ip", "link", "set", "eth0", "gso_max_segs", "1")
        yield lab
        assert lab.stalls() == []


def wait_for_way(one: Agent, other: Agent, *ways: str, mtu: int | None = None) -> None:
    def is_so() -> bool:
        for own, peer in ((one, other), (other, one)):
            link = next((link for link in own.get("/v1/status")["links"] if link["node"] == peer.name), None)
            if link is None:
                raise NotYet(f"{peer.name} is not alive")
            if link["transport"] not in ways or mtu not in (None, link.get("mtu")):
                raise NotYet(link)
        return True

    eventually(f"both say {ways}", is_so, 60)


@contextmanager
def firewall(agent: Agent, hook: str, rule: str) -> Iterator[None]:
    chain = f"chain c {{ type filter hook {hook} priority 0; {rule}; }}"
    run(*agent.host.enter(), "nft", f"table ip trial_{hook} {{ {chain}; }}")
    try:
        yield
    finally:
        run(*agent.host.enter(), "nft", f"delete table ip trial_{hook}")


def answers(linked: Cluster, service: str) -> bool:
    return (
        fetch_responder(linked, "shop.web", f"http://{service}/?{SECRET}") == linked.tasks(f"shop.{service}")[0]["id"]
    )


def assert_the_kernels_carry_10_mb(linked: Cluster) -> None:
    fetch = "busybox timeout 20 wget -q -O - http://db/large | busybox wc -c"
    with firewall(linked.agents[0], "input", "tcp dport 8423 reject with tcp reset"):  # the data plane
        eventually("all arrives", lambda: on(linked, "shop.web", "sh", "-c", fetch).strip() == str(LARGE_BYTES), 30)


def traced(linked: Cluster, to: str) -> str:
    return str(linked.agents[0].get(f"/v1/tasks/{linked.tasks('shop.web')[0]['id']}/trace?to={to}"))


@pytest.mark.cluster
def test_neighbours_that_trust_each_other_get_a_route(linked: Cluster) -> None:
    one, two, _ = linked.agents

    wait_for_way(one, two, "route", mtu=1500)

    assert_the_kernels_carry_10_mb(linked)
    eventually("status says so", lambda: f"{two.name}: route, unencrypted, MTU 1500" in one.cli("status").stdout, 30)
    assert "in plaintext at" in traced(linked, "db")
    assert is_overheard(one, SECRET, lambda: answers(linked, "db"))


def test_traffic_is_encrypted_unless_both_nodes_trust_the_network(linked: Cluster) -> None:
    one, _, three = linked.agents

    wait_for_way(one, three, "tls", "wireguard")

    assert not is_overheard(one, SECRET, lambda: eventually("it answers", lambda: answers(linked, "far"), 30))
    assert "encrypted at" in traced(linked, "far")


def test_low_mtu_path_without_icmp_carries_10_mb_encrypted(linked: Cluster) -> None:
    three, fetch = linked.agents[2], "busybox timeout 20 wget -q -O - http://far/large | busybox wc -c"
    on(linked, "shop.far", "sh", "-c", f"busybox head -c {LARGE_BYTES} /dev/zero > /www/large")

    with firewall(three, "postrouting", "oifname eth0 ip length > 1400 drop"):
        eventually("all arrives", lambda: on(linked, "shop.web", "sh", "-c", fetch).strip() == str(LARGE_BYTES), 40)


def test_direct_connection_survives_agent_and_data_plane_restarts(linked: Cluster) -> None:
    one, two, _ = linked.agents
    wait_for_way(one, two, "route")
    engine, container = container_of(linked, "shop.db")
    run(*engine, "exec", "--detach", container, "busybox", "nc", "-l", "-p", "7", "-e", "busybox", "cat")
    eventually("it listens", lambda: ":7 " in on(linked, "shop.db", "busybox", "netstat", "-ltn"))
    engine, container = container_of(linked, "shop.web")
    arguments = [*engine, "exec", "-i", container, "busybox", "timeout", "120", "busybox", "nc", "db", "7"]

    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as client:

        def echoes() -> bool:
            assert client.stdin is not None
            assert client.stdout is not None
            client.stdin.write(b"hello\n")
            return client.stdout.readline() == b"hello\n"

        assert echoes()
        two.stop()
        for process in data_plane_pids(two.data_directory):
            os.kill(process, signal.SIGKILL)
        assert echoes()
        two.start(linked.addresses, *DIRECT, *TRUSTING)
        wait_for_way(one, two, "route")
        assert echoes()
    assert "choose another range" not in str(two.get("/v1/status")["problems"])


def test_connections_fall_back_to_relays_if_the_remote_firewall_blocks_them(linked: Cluster) -> None:
    one, two, _ = linked.agents

    with firewall(two, "forward", "ct state new drop"):
        wait_for_way(one, two, "tls")
        assert answers(linked, "db")
        assert "no probe gets through over route or vxlan" in str(one.get("/v1/status")["links"])


def test_low_mtu_path_without_icmp_carries_10_mb_by_route_and_by_vxlan(linked: Cluster) -> None:
    one, two, _ = linked.agents
    narrow = "oifname eth0 ip length > 1400 th sport != 8421 th dport != 8421 drop"  # agent traffic is not under test

    with firewall(one, "postrouting", narrow), firewall(two, "postrouting", narrow):
        wait_for_way(one, two, "route", mtu=1400)
        assert_the_kernels_carry_10_mb(linked)

        with firewall(two, "prerouting", "iifname eth0 ip saddr 10.210.0.0/16 drop"):  # a cloud's source check
            wait_for_way(one, two, "vxlan", mtu=1350)
            assert_the_kernels_carry_10_mb(linked)


def test_node_that_disables_direct_routing_is_reached_over_tls_again(linked: Cluster) -> None:
    one, two, _ = linked.agents

    two.stop()
    two.start(linked.addresses)

    wait_for_way(one, two, "tls")
    eventually(
        "the routes are gone",
        lambda: all(
            "via" not in run(*agent.host.enter(), "ip", "route", "show", "proto", "83") for agent in (one, two)
        ),
        30,
    )
    assert not is_overheard(one, SECRET, lambda: eventually("it answers", lambda: answers(linked, "db"), 30))


def test_t2_8_a_removed_node_loses_its_link(linked: Cluster) -> None:
    one, two, _ = linked.agents
    two.stop()
    two.start(linked.addresses, *DIRECT, *TRUSTING)
    linked.wait_formed(60)
    wait_for_way(one, two, "route")
    routes = *one.host.enter(), "ip", "route", "show", "proto", "83", "via", two.host.address
    assert run(*routes)

    one.cli("node", "rm", two.name)

    eventually("the route is gone", lambda: not run(*routes), 30)
