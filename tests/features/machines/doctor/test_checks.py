"""The doctor's pure checks, especially for conditions that a test cannot reproduce on its own machine."""

from typing import Any

import pytest

from swarmlet.cluster.link_results import ConnectivityResult, NodeProbeResult
from swarmlet.cluster.link_survey import NEIGHBOURS_PER_SIDE, ring_neighbours
from swarmlet.features.machines.doctor.cluster.checks import DAY_S, check_cluster
from swarmlet.features.machines.doctor.cluster.facts import ExaminedCluster, ExaminedNode
from swarmlet.features.machines.doctor.host.checks import (
    GIB,
    check_clock,
    check_disk_speed,
    check_firewall,
    check_host_prerequisites,
    check_kernel,
    check_volumes,
)
from swarmlet.features.machines.doctor.host.facts import (
    BasicHostFacts,
    DiskFacts,
    FirewallFacts,
    KernelFacts,
    PodmanFacts,
    VolumeFacts,
)
from swarmlet.features.machines.doctor.host.podman import parse_idle_timeout_s
from swarmlet.features.machines.doctor.host.podman_checks import check_known_escapes, check_podman
from swarmlet.features.machines.doctor.results import CheckResult

Results = list[CheckResult]
DOWN = {"is_alive": False}


def host(**changed: Any) -> Results:
    good = {"disk": DiskFacts("/d", 50 * GIB, 9 * GIB), "descriptors": 65_536, "mtu": 1_500}
    return check_host_prerequisites(
        BasicHostFacts(**good | {"controllers": frozenset({"cpu", "memory", "pids"})} | changed)
    )


def volumes(**changed: Any) -> Results:
    return check_volumes(VolumeFacts(DiskFacts("/v", 50 * GIB, 9 * GIB), **changed))


def podman(version: str = "5.4.2", **changed: Any) -> Results:
    return check_podman(PodmanFacts(version, **changed))


def escapes(version: str, runc: str, default: str = "runc") -> Results:
    return check_known_escapes(PodmanFacts(version, oci_runtime=default, runc_version=runc))


def cluster(names: str = "abc", leader: str | None = "a", ingress: tuple[str, ...] = (), **changed: Any) -> Results:
    good = {
        "port": 8421,
        "version": "1.0",
        "survey": NodeProbeResult(0.0, links=dict.fromkeys(names, ConnectivityResult())),
    }
    nodes = tuple(ExaminedNode(name, name, **good | changed.get(name, {})) for name in names)
    return check_cluster(ExaminedCluster(nodes, leader, 10 * DAY_S, ingress, has_heartbeat=True))


def surveyed(ahead_s: float | None = 0.0, **found: Any) -> dict[str, NodeProbeResult]:
    return {"survey": NodeProbeResult(ahead_s, **found)}


FINE = {
    "a host": host(),
    "volumes": volumes(pool=DiskFacts("/v/p", 10 * GIB, 2 * GIB)),
    "a small share of a huge disk": host(disk=DiskFacts("/d", 9_000 * GIB, 90 * GIB)),
    "plain processes need no helpers": host(controllers=None, missing_programs=("nft",)),
    "a spinning disk": check_disk_speed([0.01, 0.01, 0.06], 0.15),
    "a clock": check_clock(True),
    "crun on one hierarchy": podman(oci_runtime="crun"),
    "Podman 5 is told to copy no hosts file": podman(copies_hosts_file=True),
    "runc stacks no AppArmor profiles": podman(oci_runtime="runc", task_profile_fix="cp"),
    "fixed releases": escapes("5.7.1", "1.2.8") + escapes("6.0.0", "1.3.3") + escapes("5.10.0", "1.4.0"),
    "an old runc that is not used": escapes("5.7.1", "1.1.5", "crun"),
    "a cluster": cluster(),
    "a late answer is no wrong clock": cluster(b=surveyed(2.0, uncertainty_s=2.0)),
    "a link to a stranger": cluster(b=surveyed(links={"z": ConnectivityResult(hears=False)})),
}
LIAR = {"votes": False, **surveyed(99.0)}
FLAWED = {
    "note: nobody is told if all servers fail": check_cluster(ExaminedCluster((), "a", 0))[-2:],
    "warning: rsync is missing": volumes(missing_programs=("rsync",)),
    "note: restic is missing": volumes(missing_programs=("restic",)),
    "failure: no helper listens in /v": volumes(lacks_helper=True),
    "warning: this user cannot create user namespaces": volumes(is_root=False, has_namespaces=False),
    "note: the kernel lacks btrfs": volumes(has_btrfs=False),
    "failure: the btrfs pool has become read-only": volumes(is_pool_read_only=True),
    "warning: the btrfs pool has only 1 GiB": volumes(pool=DiskFacts("/v/p", 20 * GIB, GIB)),
    "warning: the btrfs pool's file is 1 GiB short": volumes(pool_missing_bytes=GIB),
    "warning: /d has 2 GiB free": host(disk=DiskFacts("/d", 50 * GIB, 2 * GIB)),
    "failure: /d has inodes for 0": host(disk=DiskFacts("/d", 50 * GIB, 9 * GIB, 0)),
    "warning: /d is on nfs4": host(disk=DiskFacts("/d", 50 * GIB, 9 * GIB, None, "nfs4")),
    "warning: the MTU is 1420": host(mtu=1_420),
    "note: the MTU is 1450": host(mtu=1_450),
    "skipped: this host has no route": host(mtu=None),
    "warning: libnghttp2.so.14 is missing": host(missing_programs=("libnghttp2.so.14",)),
    "warning: nft is missing": host(missing_programs=("nft",)),
    "warning: a synced write takes 40.0 ms": check_disk_speed([0.04] * 3, 0.15),
    "warning: a synced write takes 1.0 ms, the slowest of 3 900": check_disk_speed([0.001, 0.9, 0.001], 0.15),
    "warning: the clock is not synchronized": check_clock(False),
    "failure: without NAT, service discovery does not work (no such": check_kernel(
        KernelFacts({"NAT": "no such file"})
    ),
    "warning: the connection tracking table is 95%": check_kernel(KernelFacts({}, conntrack_used=0.95)),
    "warning: SELinux is enforcing": check_kernel(KernelFacts({}, enforces_selinux=True)),
    "note: swarmlet was not tested with Podman 6.0.0": podman("6.0.0", is_tested_version=False),
    "warning: Podman 4.5.1 may hang": podman("4.5.1"),
    "note: Podman 4.3.1 copies": podman("4.3.1", copies_hosts_file=True),
    "failure: crun can't start": podman(oci_runtime="crun", has_hybrid_cgroups=True),
    "warning: the AppArmor profile": podman(task_profile_update="cp"),
    "failure: under crun, Podman's AppArmor": podman(oci_runtime="crun", task_profile_fix="cp"),
    "note: with Podman 5.4.2, an image can create directories on the host (CVE-2026-55686)": escapes("5.4.2", "1.3.3"),
    "note: with runc 1.1.5+ds1, an image can reach": escapes("5.7.1", "1.1.5+ds1"),
    "note: with runc 1.3.2, a task can write": escapes("5.7.1", "1.3.2"),
    "failure: a firewall drops packets that this host forwards, so its tasks can't reach the outside": check_firewall(
        FirewallFacts(forwarding_fix="allow it")
    ),
    "failure: a firewall drops packets that this host forwards over IPv6": check_firewall(
        FirewallFacts(ipv6_forwarding_fix="allow it")
    ),
    "warning: this rootless": podman(has_limits=False),
    "warning: Podman uses CNI": podman(network_backend="cni"),
    "failure: Podman has locks for 0": podman(free_locks=0),
    "warning: Podman takes 3.0 s": podman(listing_s=3.0),
    "note: a single voter failure": cluster("a"),
    "failure: this node belongs to no": cluster("a", None, a={"votes": False}),
    "failure: the voters have no leader": cluster(leader=None),
    "warning: 2 of 3 voters are reachable": cluster(c=DOWN),
    "failure: 1 of 3 voters are reachable": cluster(b=DOWN, c={"health": "silent"}),
    "warning: b: no engine": cluster(b={"problems": ("no engine",)}),
    "warning: b is 5000 entries behind": cluster(b={"health": "behind", "lag": 5_000}),
    "warning: releases differ: 1.0 (level 0) on a, c; 1.0 (level 1) on b": cluster(b={"level": 1}),
    "warning: the clock of a is 5 s behind": cluster(b=surveyed(5.0), c=surveyed(5.0)),
    "failure: the clock of d is 99 s ahead": cluster("abcdefg", **dict.fromkeys("defg", LIAR)),
    "skipped: b did not report the time": cluster(b=surveyed(None)),
    "warning: the certificate of b was not renewed": cluster(b={"certificate_left_s": DAY_S}),
    "failure: the certificate of b has expired": cluster(b={"certificate_left_s": -1.0}),
    "warning: shop.example ends": cluster(ingress=("shop.example ends",)),
    "skipped: b has not tested its links: old": cluster(b=surveyed(problem="old")),
    "failure: a can't reach b at UDP port 8421, though": cluster(
        b=surveyed(links={"a": ConnectivityResult(hears=False)})
    ),
}


@pytest.mark.parametrize("case", FINE)
def test_healthy_facts_pass_all_checks(case: str) -> None:
    assert {result.severity for result in FINE[case]} == {"ok"}


@pytest.mark.parametrize("expected", FLAWED)
def test_a_problem_is_reported_with_its_fix(expected: str) -> None:
    first = next(result for result in FLAWED[expected] if result.severity != "ok")

    assert f"{first.severity}: {first.message}".startswith(expected)
    assert first.fix


@pytest.mark.parametrize(("options", "expected"), [("", 5), ("--time=0", 0), ("-t 30", 30), ("--timeout 7", 7)])
def test_the_command_line_overrides_the_idle_timeout(options: str, expected: int) -> None:
    assert parse_idle_timeout_s(f"podman --tmpdir 9 system service {options}", 5) == expected


def test_a_socket_of_systemd_has_no_idle_timeout() -> None:
    assert parse_idle_timeout_s("/lib/systemd/systemd --system", 5) is None


@pytest.mark.parametrize("size", [1, 2, 9, 100])
def test_each_link_is_tried_from_both_ends_and_the_work_is_bounded(size: int) -> None:
    ring = [f"n{number}" for number in range(size)]

    tried = {(node, other) for place, node in enumerate(ring) for other in ring_neighbours(ring, place)}

    assert tried == {(other, node) for node, other in tried}
    assert len(tried) == size * min(size - 1, 2 * NEIGHBOURS_PER_SIDE)
