"""The predicted outcome of losing each server matches a real power cut, for stacks of several shapes side by side."""

import http.client
import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from lab import image
from lab.cluster import Agent, ApiFailure, Cluster, NotYet, eventually
from lab.volumes import Volume, boot, volume_cluster
from lab.workers import DEADLINE_FACTOR
from lab.workspace import run
from swarmlet.features.server_loss.prediction import DETECTION_S
from tests.system.databases import Stack, host_of, image_store, only_on, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(2400)]

WITHIN_S = 100.0
WATCHED_S = 75.0
"""A stack that is still down this long after a cut has missed any failover."""
START_S_MAX = 20.0 * DEADLINE_FACTOR
PLAIN, WITH_VOLUME = "localhost/numbers:plain", "localhost/numbers:volume"
PAGE = """#!/bin/sh
[ "$REQUEST_METHOD" = POST ] && echo >"/data/$QUERY_STRING"
printf 'Content-Type: text/plain\\r\\n\\r\\n'
echo "$SWARMLET_TASK" $(ls /data 2>/dev/null)
"""


class Site(Stack):
    """A stack whose `web` stores a file for each number that is posted, and responds with its task and its files."""

    def __init__(self, lab: Cluster, name: str, directory: Path, web: dict[str, Any], **volumes: Any) -> None:
        super().__init__(lab, name, directory)
        route = {"ingress": {"host": f"{name}.internal", "port": 8080}}
        keys = {"image": PLAIN, "pull_policy": "never", "command": ["web"], "stop_grace_period": "0s"}
        self._compose = {"services": {"web": keys | web | {"x-swarmlet": route}}, "volumes": volumes}
        self.has_data = bool(volumes) or web.get("image") == WITH_VOLUME
        self.acknowledged: set[str] = set()
        self.first_responses: dict[str, float] = {}
        """When each task first responded, since this was last cleared."""
        self._numbers = count(1)

    def install(self, survive: str = "off") -> str:
        file = self.directory / f"{self.name}.yaml"
        file.write_text(json.dumps(self._compose | {"x-swarmlet": {"survive": survive}}))
        return output(self.cli("deploy", self.name, "-f", str(file)))

    def visit(self, agent: Agent, *, writes: bool = True) -> set[str]:
        """Return the site's numbers, after adding one."""
        number = str(next(self._numbers))
        method = "POST" if writes and self.has_data else "GET"
        with closing(http.client.HTTPConnection(agent.host.address, 80, timeout=10)) as connection:
            connection.request(method, f"/cgi-bin/index.cgi?{number}", headers={"Host": f"{self.name}.internal"})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != http.HTTPStatus.OK:
            raise ApiFailure(response.status, text)
        task, *numbers = text.split()
        self.first_responses.setdefault(task, time.monotonic())
        if method == "POST":
            self.acknowledged.add(number)
        return set(numbers)

    def wait_for_numbers(self, *, writes: bool = False) -> set[str]:
        def fetch() -> list[set[str]]:
            return [self.visit(self.cluster.alive()[0], writes=writes)]

        return set(eventually(f"{self.name} responds", fetch, WITHIN_S, 0.5)[0])

    def list_task_ids(self) -> set[str]:
        return {task["id"] for task in self.cluster.tasks(f"{self.name}.web", everything=True)}


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Cluster]:
    context = tmp_path / "image"
    context.mkdir()
    (context / "index.cgi").write_text(PAGE)
    (context / "index.cgi").chmod(0o755)
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        lab.use_default_node_wait()
        lab.start(timeout_s=60)
        for tag, instruction in ((PLAIN, ""), (WITH_VOLUME, "VOLUME /data")):
            (context / "Containerfile").write_text(f"FROM {image.NAME}\nCOPY index.cgi /www/cgi-bin/\n{instruction}")
            for agent in lab.agents:
                options = ("--pull=never", "--layers=false", f"--tag={tag}")
                run(*host_of(agent).local_podman(), "build", *options, str(context), timeout_s=WITHIN_S)
                agent.host.sync()
        yield lab


@contextmanager
def visiting(sites: list[Site], agent: Agent) -> Iterator[None]:
    stop = threading.Event()

    def keep_visiting(site: Site) -> None:
        while not stop.wait(0.5):
            with suppress(OSError, http.client.HTTPException, ApiFailure):
                site.visit(agent)

    with ExitStack() as visitors:
        for site in sites:
            visitor = threading.Thread(target=keep_visiting, args=(site,))
            visitor.start()
            visitors.callback(visitor.join)
        visitors.callback(stop.set)
        yield


def fetch_predictions(lab: Cluster, victim: Agent) -> dict[str, dict[str, Any]]:
    """Return the prediction for each stack that a server's loss affects, once no replica is catching up."""

    def fetch() -> list[dict[str, dict[str, Any]]]:
        predictions = {}
        for view in lab.leader().get("/v1/server-losses")["items"]:
            for server in view["servers"]:
                if server["weakness"] in ("replica-behind", "quorum") or server["lost_writes"] == "since-replica":
                    raise NotYet(view)
                if server["node"] == victim.name:
                    predictions[view["stack"]] = server
        return [predictions]

    return dict(eventually("the replicas are in sync", fetch, WITHIN_S, 1)[0])


def cut_and_compare(lab: Cluster, sites: list[Site], victim: Agent) -> set[tuple[str, str]]:
    """Cut a server's power, assert that each stack fares as predicted, and return the stacks' outages."""
    for site in sites:
        site.wait_for_numbers(writes=True)
    entrance = next(agent for agent in lab.agents if agent is not victim)
    with visiting(sites, entrance):
        predictions = fetch_predictions(lab, victim)
        earlier_tasks = {site: site.list_task_ids() for site in sites}
        lab.cut_power([victim])
        cut_at = time.monotonic()
        # A response that was on its way at the cut proves nothing.
        eventually("earlier responses have arrived", lambda: time.monotonic() > cut_at + 1)
        for site in sites:
            site.first_responses.clear()
        eventually("the cluster has had its time", lambda: time.monotonic() > cut_at + WATCHED_S, 2 * WATCHED_S, 1)
        recovering = [site for site in sites if predictions.get(site.name, {}).get("outage") == "temporary"]
        eventually("the replacements respond", lambda: all(site.first_responses for site in recovering), 20, 1)

    outages = set()
    for site in sites:
        predicted = predictions.get(site.name, {"outage": "none", "lost_writes": "none", "downtime_s": 0})
        has_survivor = not earlier_tasks[site].isdisjoint(site.first_responses)
        outage = "none" if has_survivor else "temporary" if site.first_responses else "until-return"
        down_s = min(site.first_responses.values(), default=time.monotonic()) - cut_at
        print(f"{victim.name}, {site.name}: {outage} {down_s:.0f} s, predicted {predicted}", flush=True)  # noqa: T201
        assert outage == predicted["outage"], site.name
        if outage == "temporary":
            assert -DETECTION_S <= down_s - predicted["downtime_s"] <= START_S_MAX, site.name
        if outage != "until-return":
            assert predicted["lost_writes"] == ("unconfirmed" if site.has_data and not has_survivor else "none")
            assert site.acknowledged <= site.wait_for_numbers(), site.name
        outages.add((site.name, outage))
    return outages


def test_prediction_matches_the_loss_of_each_server(lab: Cluster, tmp_path: Path) -> None:
    data = {"volumes": ["data:/data"]}
    spread = Site(lab, "spread", tmp_path, {"deploy": {"replicas": 3, "placement": {"max_replicas_per_node": 1}}})
    single = Site(lab, "single", tmp_path, {})
    local = Site(lab, "local", tmp_path, data, data=None)
    switched = Site(lab, "switched", tmp_path, {"volumes": ["data:/data", "/cache"]}, data=None)
    implicit = Site(lab, "implicit", tmp_path, {"image": WITH_VOLUME})
    one_copy = {"x-swarmlet": {"replicas": 1}}
    mixed = Site(lab, "mixed", tmp_path, {"volumes": ["data:/data", "logs:/logs"]}, data=None, logs=one_copy)
    confined = Site(lab, "confined", tmp_path, data | {"deploy": only_on(lab.agents[0])}, data=None)
    sites = [spread, single, local, switched, implicit, mixed, confined]
    for site in (spread, single, local):
        site.install()
    for site in (implicit, mixed, confined):
        site.install("server")
    last = local.volume().primary()
    first, second = local.volume().others()

    # The switch restarts the service once, and only a deploy that changes the answer prints it.
    assert "switched.web is down until it returns" in switched.install()
    switched.wait_for_numbers(writes=True)
    earlier_tasks = switched.list_task_ids()
    assert "is lost, switched.web is down" in switched.install("server")
    assert len(switched.list_task_ids() - earlier_tasks) == 1
    fetch_predictions(lab, first)
    assert "is lost" not in switched.install("server")
    assert "is lost, switched.web is down for about 43 s" in output(first.cli("doctor", "cluster", check=False))
    assert f"If {last.name} is lost, local.web is down until it returns" in output(first.cli("status"))

    first.cli("backup", "repository", "set", "default", "nodes")
    backed_up_numbers = local.wait_for_numbers(writes=True)
    local.cli("backup", "local")

    outages = set()
    for victim in (first, second, last):
        predicted_loss = fetch_predictions(lab, victim).get("local", {}).get("lost_writes")
        outages |= cut_and_compare(lab, sites, victim)
        # Nobody acts, and each volume that had a copy on the server gets a new one on the third.
        volume = Volume(lab, "switched_data")
        eventually("the replica is rebuilt", lambda: set(volume.replicas()) - {victim}, WITHIN_S, 1)  # noqa: B023
        if victim is not last:
            boot(lab, victim)
            lab.wait_formed(WITHIN_S)
            lab.wait_converged("spread", WITHIN_S)

    assert {name for name, outage in outages if outage == "temporary"} == {"single", "switched", "implicit"}
    assert {name for name, outage in outages if outage == "until-return"} == {"local", "mixed", "confined"}

    # The last server never returns.
    assert predicted_loss == "since-backup"
    local.cli("restore", "--volume", "local_data", "--from", "latest", "--force", "--yes")
    assert local.wait_for_numbers() == backed_up_numbers < local.acknowledged
