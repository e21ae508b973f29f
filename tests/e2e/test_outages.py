"""With one and with two of three servers off, the CLI, the API and a receiver agree on what is down."""

import json
import re
import time
from contextlib import closing
from typing import Any

import pytest

from lab import image
from lab.cluster import Agent, Cluster, NotYet, cluster, eventually
from lab.webhook import Webhook

pytestmark = pytest.mark.full

WITHIN_S = 120
NIGHTLY = {"image": image.NAME, "command": ["/bin/sh", "-c", "true"], "x-swarmlet": {"job": {"schedule": "0 0 29 2 *"}}}


def deploy_on(lab: Cluster, stack: str, agent: Agent) -> None:
    placement = {"constraints": [f"node.hostname == {agent.name}"]}
    web = {"image": image.NAME, "command": ["counter"], "deploy": {"placement": placement}}
    lab.deploy(stack, json.dumps({"services": {"web": web}}))
    lab.wait_converged(stack, WITHIN_S)


def read_column(agent: Agent, command: str, column: int = 1) -> dict[str, str]:
    """Return one column of a table that the CLI prints, by the first one."""
    rows = [re.split(r"\s{2,}", line) for line in agent.cli(*command.split()).stdout.splitlines()[1:]]
    return {row[0]: row[column] for row in rows}


def await_stacks(agent: Agent, expected: dict[str, str]) -> None:
    def check() -> bool:
        states = {stack["name"]: stack["state"] for stack in agent.get("/v1/stacks")["items"]}
        if states != expected:
            raise NotYet(states)
        return True

    eventually("the API has the stacks' states", check, WITHIN_S)
    assert read_column(agent, "ls") == expected


def read_only_problem(agent: Agent, nodes: list[str], down: list[str]) -> str:
    """Return the status's one problem, having checked that the API and the CLI name what is down."""
    status = agent.get("/v1/status")
    outage = status["outage"]
    assert (outage["nodes"], outage["down"]) == (sorted(nodes), down)
    assert status["problems"] == [outage["problem"]]
    assert f"Down: {', '.join(down)}." in outage["problem"]
    printed_problems = re.findall(r"^problem +(.*)", agent.cli("status").stdout, re.MULTILINE)
    # The text changes when the agent's grace ends, which may be between two readings.
    assert printed_problems in (status["problems"], agent.get("/v1/status")["problems"])
    assert [service["id"] for service in agent.get("/v1/services")["items"] if service["is_down"]] == down
    return str(outage["problem"])


def list_quorum_alerts(agent: Agent) -> list[dict[str, Any]]:
    return [alert for alert in agent.get("/v1/alerts?all=true")["items"] if alert["rule"] == "quorum-lost"]


def list_event_times(agent: Agent, pattern: str) -> list[float]:
    return [entry["at"] for entry in agent.get("/v1/activity")["items"] if re.match(pattern, entry["text"])]


def test_every_interface_agrees_on_what_is_down_during_and_after_an_outage() -> None:
    with cluster(3, "process") as lab, closing(Webhook(lab)) as receiver:
        # A loopback address refuses connections when its agent is gone, as a host does that has only lost its agent.
        for agent in lab.agents:
            agent.own_settings["scheduling.agent_grace"] = "3s"
        lab.start()
        first = lab.leader()
        second, survivor = (agent for agent in lab.agents if agent is not first)
        for stack, agent in (("shop", first), ("blog", second), ("wiki", survivor)):
            deploy_on(lab, stack, agent)
        lab.deploy("cron", json.dumps({"services": {"report": NIGHTLY}}))
        all_healthy = dict.fromkeys(("blog", "cron", "shop", "wiki"), "healthy")
        await_stacks(survivor, all_healthy)
        survivor.cli("alert", "receiver", "set", "ops", "webhook", receiver.address["url"], "--plaintext")

        def list_posts(rule: str, status: str) -> list[dict[str, Any]]:
            return [post.body for post in receiver.of(rule) if post.body["status"] == status]

        # One server is off.
        first.lose_host()
        (node_lost,) = eventually("the receiver is told", lambda: list_posts("node-lost", "firing"), WITHIN_S)
        assert node_lost["subject"] == first.name
        assert "takes down shop.web;" in node_lost["summary"]
        for agent in (second, survivor):
            await_stacks(agent, all_healthy | {"shop": "down"})
            assert first.name in read_only_problem(agent, [first.name], ["shop.web"])
            assert read_column(agent, "alert ls") == {"node-lost": first.name}

        # Two servers are off.
        lost_at = time.time()
        second.lose_host()
        (firing,) = eventually("the receiver is told", lambda: list_posts("quorum-lost", "firing"), WITHIN_S)
        told_at = time.time()
        absent_names = ", ".join(sorted((first.name, second.name)))

        def check_lost_quorum() -> None:
            await_stacks(survivor, {"blog": "down", "cron": "degraded", "shop": "down", "wiki": "healthy"})
            (alert,) = list_quorum_alerts(survivor)
            assert (alert["id"], alert["state"]) == (firing["incident"], "firing")
            assert alert["deliveries"] == {"ops": "sent"}
            assert "quorum-lost" in read_column(survivor, "alert ls")
            assert "the quorum is lost" in survivor.cli("events").stdout
            (job,) = survivor.get("/v1/jobs")["items"]
            assert (job["status"], job["next_at"]) == ("blocked", None)

        check_lost_quorum()
        problem = read_only_problem(survivor, [first.name, second.name], ["blog.web", "shop.web"])
        for text in (problem, firing["summary"], list_quorum_alerts(survivor)[0]["summary"]):
            assert f"{absent_names} do not respond" in text
            assert "Down: blog.web, shop.web. Blocked: cron.report." in text

        # The witness restarts, and neither forgets the outage nor reports it again.
        survivor.kill()
        survivor.start(lab.addresses)
        eventually("it is back", lambda: list_quorum_alerts(survivor), WITHIN_S)
        check_lost_quorum()

        # Afterwards every node has the same record.
        returning_at = time.time()
        for agent in (second, first):
            agent.host.power_on()
            agent.start(lab.addresses)
        (resolved,) = eventually("the receiver is told", lambda: list_posts("quorum-lost", "resolved"), WITHIN_S)
        assert (resolved["incident"], resolved["opened_at"]) == (firing["incident"], firing["opened_at"])
        assert lost_at < resolved["opened_at"] < told_at < returning_at < resolved["resolved_at"]
        assert f"{absent_names} did not respond. Down: blog.web, shop.web" in resolved["summary"]

        for agent in lab.agents:
            await_stacks(agent, all_healthy)
            (alert,) = list_quorum_alerts(agent)
            assert alert["state"] == "resolved"
            assert [alert[key] for key in ("opened_at", "resolved_at", "summary")] == [
                resolved[key] for key in ("opened_at", "resolved_at", "summary")
            ]
            assert list_event_times(agent, "the quorum is lost") == [alert["opened_at"]]
            assert list_event_times(agent, "the quorum is back") == [alert["resolved_at"]]
            (first_off_at,) = list_event_times(agent, f"node {first.name} has (stopped|shut down)")
            (second_off_at,) = list_event_times(agent, f"node {second.name} has (stopped|shut down)")
            assert first_off_at < lost_at < second_off_at < told_at
            for name in (first.name, second.name):
                assert len([at for at in list_event_times(agent, f"node {name} is up") if at > returning_at]) == 1
            assert agent.get("/v1/status")["problems"] == []
        assert read_column(first, "alert ls --all", column=3)["quorum-lost"] == "resolved"

        eventually("the lost node is resolved too", lambda: list_posts("node-lost", "resolved"), WITHIN_S)
        alerts = [(post.body["rule"], post.body["status"]) for post in receiver.posts if post.body["rule"] != "deploy"]
        assert sorted(alerts) == [
            ("node-lost", "firing"),
            ("node-lost", "resolved"),
            ("quorum-lost", "firing"),
            ("quorum-lost", "resolved"),
        ]
