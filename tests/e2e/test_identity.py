"""The certificate lifecycle on real agents with separate clocks: init, renewal, rotation, recovery and adoption."""

import json
import shutil
import time
from collections.abc import Iterator
from typing import Any

import pytest

from lab.cluster import ROOT, Agent, Cluster, cluster, eventually
from lab.init_and_join import init, join, options
from soaking.machines import give_clock, set_clock
from swarmlet.cluster.pki.authority import parse_node_certificate
from swarmlet.cluster.pki.trust_file import load_trust_bundle

DAY_S = 86_400
WITHIN_S = 60.0

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(shutil.which("cc") is None, reason="clocks of their own need a C compiler"),
]


@pytest.fixture
def four() -> Iterator[Cluster]:
    with cluster(4, "process", workers=1) as lab:
        for agent in lab.agents:
            give_clock(agent)
        lab.start()
        yield lab


def wait_for_problem(agent: Agent, text: str) -> None:
    eventually(f"{agent.name} says {text!r}", lambda: text in str(agent.get("/v1/status")["problems"]), WITHIN_S)


def certificates(agent: Agent, field: str) -> list[Any]:
    return [node[field] for node in agent.get("/v1/ca")["nodes"]]


def go_to_day(lab: Cluster, day: int) -> None:
    for agent in lab.agents:
        set_clock(agent, day * DAY_S)


def offline(agent: Agent) -> list[str]:
    return ["--config", str(ROOT / "configs/node1.toml"), *agent.settings(["127.0.0.99"]), f"--set=name={agent.name}"]


def test_three_commands_make_three_voters() -> None:
    with cluster(3, "process") as lab:
        one, two, three = lab.agents
        line = init(lab, one)
        refused = two.cli("join", *line, *options(two), "--set=name=node1", check=False)
        join(lab, two, line)
        join(lab, three, line)

        eventually("all vote", lambda: len(three.get("/v1/status")["voters"]) == 3, WITHIN_S)
        assert "name node1 is taken" in refused.stderr
        assert "belongs to a cluster already" in one.cli("init", *options(one), check=False).stderr
        assert line[0] not in (two.host.directory / "node.toml").read_text()


def test_offline_node_is_reported_and_catches_up_with_a_ca_rotation(four: Cluster) -> None:
    one, two, _, away = four.agents
    away.stop()
    before = max(certificates(one, "expires_at"))

    go_to_day(four, 21)
    eventually("the others renew", lambda: min(certificates(one, "expires_at")[:3]) > before + 20 * DAY_S, WITHIN_S)
    wait_for_problem(two, "certificate of node4 was not renewed")
    new = json.loads(one.cli("cluster", "ca", "rotate", "--overlap", "0s", "-o", "json", "--yes").stdout)["roots"][0][
        "id"
    ]
    eventually("the old root retires", lambda: len(one.get("/v1/ca")["roots"]) == 1, WITHIN_S)
    away.start(four.addresses)

    eventually("it has caught up", lambda: certificates(away, "root") == [new] * 4, WITHIN_S)
    set_clock(away, (21 + 365) * DAY_S)
    wait_for_problem(away, "clock is 365 days ahead")


@pytest.mark.full
def test_single_node_recovers_from_an_expired_or_not_yet_valid_certificate() -> None:
    """Docker Swarm fails in both cases (moby/moby#24132, docker/for-linux#400)."""
    with cluster(1, "process") as lab:
        (alone,) = lab.agents
        give_clock(alone)
        go_to_day(lab, 365)
        lab.start()
        later = time.time() + 100 * DAY_S
        eventually("it renews", lambda: certificates(alone, "expires_at")[0] > later, WITHIN_S)

        go_to_day(lab, 0)

        eventually("it renews again", lambda: certificates(alone, "expires_at")[0] < later, WITHIN_S)


@pytest.mark.full
def test_t1_14_cluster_with_expired_certificates_needs_one_voter_recovered(four: Cluster) -> None:
    one, *_, worker = four.agents
    for agent in four.agents:
        agent.stop()
    go_to_day(four, 40)
    assert "is not a voter" in worker.cli("cluster", "ca", "recover", *offline(worker), check=False).stderr
    for agent in four.agents[1:]:
        agent.start(four.addresses)
    wait_for_problem(worker, "run `swarmlet cluster ca recover`")

    one.cli("cluster", "ca", "recover", *offline(one))
    one.start(four.addresses)

    four.wait_formed(WITHIN_S)


@pytest.mark.full
def test_a_cluster_whose_clocks_were_all_ahead_comes_back_by_itself() -> None:
    with cluster(3, "process") as lab:
        for agent in lab.agents:
            give_clock(agent)
        lab.start()
        later, directories = time.time() + 40 * DAY_S, [agent.data_directory for agent in lab.agents]
        go_to_day(lab, 25)
        eventually(
            "all renew",
            lambda: all(
                parse_node_certificate(load_trust_bundle(directory).certificate).expires_at > later
                for directory in directories
            ),
            WITHIN_S,
        )
        for agent in lab.agents:
            agent.kill()

        go_to_day(lab, 0)

        lab.start()


@pytest.mark.full
def test_t1_14_node_with_an_expired_certificate_needs_a_join_token(four: Cluster) -> None:
    one, *_, away = four.agents
    away.stop()
    before = max(certificates(one, "expires_at"))
    go_to_day(four, 29)
    eventually("the others renew", lambda: min(certificates(one, "expires_at")[:3]) > before + 20 * DAY_S, WITHIN_S)
    go_to_day(four, 31)
    away.start(four.addresses)
    wait_for_problem(away, "`swarmlet join` with a new token")
    away.stop()

    away.cli(*one.cli("cluster", "join-token", "create").stdout.split()[1:], *options(away), "--no-start")
    away.start(four.addresses)

    four.wait_formed(WITHIN_S)
