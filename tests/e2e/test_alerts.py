"""Three real agents keep the activity feed and notify a webhook, through failures of receivers and leaders."""

import json
import time
from contextlib import closing

import pytest

from lab import image
from lab.cluster import Agent, cluster, eventually
from lab.webhook import PATH, Webhook

pytestmark = pytest.mark.cluster

WITHIN_S = 90
CRASHING = {"image": image.NAME, "command": ["/bin/sh", "-c", "exit 3"], "x-swarmlet": {"on_crash_loop": "page"}}


def crash_loop(agent: Agent) -> dict:
    return next(
        item for item in agent.get("/v1/alerts?consistency=linearizable")["items"] if item["rule"] == "crash-loop"
    )


@pytest.mark.full
def test_feed_and_deploy_results_survive_a_leader_change() -> None:
    with cluster(3, "process") as lab, closing(Webhook(lab)) as webhook:
        lab.start()
        leader = lab.leader()
        other = next(agent for agent in lab.agents if agent is not leader)

        def shows(text: str) -> bool:
            return any(text in entry["text"] for entry in other.get("/v1/activity")["items"])

        lab.deploy("broken", json.dumps({"services": {"web": CRASHING}}))
        eventually("an alert fires without a receiver", lambda: shows("crash-loop is firing: broken.web"), WITHIN_S)
        eventually("the crash is recorded", lambda: shows("a task of broken.web crashed"), WITHIN_S)
        other.cli("rm", "broken", "--yes")

        webhook.subscribe()
        webhook.status = 503
        lab.deploy("shop", json.dumps({"services": {"web": {"image": image.NAME, "deploy": {"replicas": 0}}}}))
        eventually("the result is refused", lambda: webhook.of("deploy"), WITHIN_S)
        leader.kill()
        webhook.status, refused = 200, len(webhook.of("deploy"))
        eventually("the next leader sends it", lambda: len(webhook.of("deploy")) > refused, WITHIN_S)
        eventually("the lost node is recorded", lambda: shows(f"node {leader.name} has stopped responding"), WITHIN_S)

        assert [post.body["status"] for post in webhook.of("deploy")[refused:]] == ["succeeded"]
        lines = other.cli("events").stdout
        counts = {
            "has joined": 3,
            "crashed": 1,
            "removed broken": 1,
            "started deployment 1 of shop": 1,
            "is healthy": 1,
        }
        assert {text: lines.count(text) for text in counts} == counts, lines
        assert "broken" not in other.cli("events", "shop", "--since", "1h").stdout


@pytest.mark.full
def test_an_outage_pages_although_a_dependency_has_a_warning() -> None:
    with cluster(1, "process") as lab, closing(Webhook(lab)) as webhook:
        lab.start()
        (agent,) = lab.agents
        webhook.subscribe(only_critical=True)
        broken = lab.workspace.path / "broken"
        script = f"while [ ! -e {broken} ]; do sleep 0.2; done; exit 3"
        breakable = {"image": image.NAME, "command": ["/bin/sh", "-c", script], "restart": "always"}
        cache = {"image": image.NAME, "command": ["counter"], "deploy": {"placement": {"max_replicas_per_node": 1}}}
        services = {"cache": cache, "web": breakable | {"depends_on": ["cache"]}}
        services["proxy"] = breakable | {"depends_on": ["web"]}
        lab.deploy("shop", json.dumps({"services": services}))
        eventually("all serve", lambda: agent.get("/v1/services/shop.proxy")["state"] == "healthy", WITHIN_S)

        def list_states(query: str = "") -> set[tuple[str, str, str]]:
            alerts = agent.get(f"/v1/alerts{query}")["items"]
            return {(alert["subject"], alert["severity"], alert["state"]) for alert in alerts}

        agent.cli("scale", "shop.cache", "2", "--detach")
        eventually("the cache is degraded", lambda: list_states() == {("shop.cache", "warning", "firing")}, WITHIN_S)
        broken.touch()

        eventually("the outage pages", lambda: webhook.posts, WITHIN_S)
        inhibited = ("shop.proxy", "critical", "inhibited")
        eventually("its dependent is inhibited", lambda: inhibited in list_states("?all=true"), WITHIN_S)
        assert list_states() == {("shop.cache", "warning", "firing"), ("shop.web", "critical", "firing")}
        assert [post.body["subject"] for post in webhook.posts] == ["shop.web"]


def test_incident_is_sent_once_despite_receiver_failure_and_leader_change() -> None:
    with cluster(3, "process") as lab, closing(Webhook(lab)) as webhook:
        lab.start()
        first = lab.agents[0]
        first.cli("alert", "receiver", "set", "ops", "webhook", webhook.address["url"], "--plaintext")
        first.cli("alert", "receiver", "test", "ops")
        assert len(webhook.of("test")) == 1
        assert "ops" in (listed := first.cli("alert", "receiver", "ls").stdout)
        assert PATH not in listed

        assert "is currently named 'shop'" in first.cli("alert", "silence", "add", "shop", "--for", "2h").stderr
        lab.deploy("shop", json.dumps({"services": {"web": CRASHING}}))
        assert eventually("it is an incident", lambda: crash_loop(first), WITHIN_S)["state"] == "silenced"
        webhook.status = 503
        silence = first.cli("alert", "silence", "ls", "-o", "name").stdout.strip()
        assert not webhook.of("crash-loop")

        first.cli("alert", "silence", "rm", silence, "--yes")
        eventually("the failure is shown", lambda: "status 503" in str(first.get("/v1/status")["problems"]), WITHIN_S)
        webhook.status = 200
        eventually("a retry arrives", lambda: crash_loop(first)["deliveries"] == {"ops": "sent"}, WITHIN_S)
        attempts = webhook.of("crash-loop")
        assert len({attempt.headers["Idempotency-Key"] for attempt in attempts}) == 1
        assert (attempts[0].body["severity"], attempts[0].body["command"]) == ("critical", "swarmlet diagnose shop.web")
        assert "crash-loop" in first.cli("alert", "ls").stdout

        first.cli("restart", "--rolling", "shop.web", "--dry-run")

        lab.leader().kill()
        eventually("the next leader tells of the last", lambda: webhook.of("node-lost"), WITHIN_S)
        for agent in lab.alive():
            agent.kill()
        first.start(lab.addresses)
        eventually("the one voter that comes back tells", lambda: webhook.of("quorum-lost"), WITHIN_S)

        assert webhook.of("crash-loop") == attempts
        lab.alive()[0].kill()
        for agent in lab.agents:
            written = [agent.log_file, *agent.data_directory.glob("r*"), *agent.data_directory.glob("audit/*")]
            assert not [path for path in written if path.is_file() and PATH.encode() in path.read_bytes()]


@pytest.mark.full
def test_heartbeat_stops_with_a_critical_incident_and_without_a_quorum() -> None:
    with cluster(3, "process") as lab, closing(Webhook(lab)) as monitor, closing(Webhook(lab)) as pager:
        lab.start()
        leader = lab.leader()
        first, second = (agent for agent in lab.agents if agent is not leader)
        pager.subscribe(only_critical=True)
        assert "nobody is told if all servers fail" in leader.cli("doctor", "cluster", check=False).stdout

        def set_heartbeat() -> None:
            leader.cli("alert", "receiver", "set", "pulse", "heartbeat", monitor.address["url"], "--plaintext")

        set_heartbeat()
        eventually("the call is repeated", lambda: len(monitor.gets) == 2, WITHIN_S)
        assert monitor.gets[1].at - monitor.gets[0].at < 60
        assert "nobody is told" not in leader.cli("doctor", "cluster", check=False).stdout

        first.lose_host()
        eventually("the loss is an incident", lambda: pager.of("node-lost"), WITHIN_S)
        set_heartbeat()  # which makes a call due at once
        leader.request("PUT", "/v1/receivers/second", {"address": pager.address})
        eventually("the rules are evaluated again", lambda: len(pager.of("node-lost")) == 2, WITHIN_S)
        leader.cli("alert", "silence", "add", "--rule", "quorum-at-risk", "--for", "1h")
        assert len(monitor.gets) == 2
        leader.cli("alert", "silence", "add", "--rule", "node-lost", "--for", "1h")
        eventually("the calls resume", lambda: len(monitor.gets) == 3, WITHIN_S)

        second.lose_host()
        call_count = len(monitor.gets)
        eventually("a call is overdue", lambda: time.monotonic() - monitor.gets[-1].at > 60, WITHIN_S)
        assert len(monitor.gets) == call_count
        assert pager.of("quorum-lost")
