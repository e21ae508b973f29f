"""No write that the ingress has acknowledged is lost when a server loses its power or its network, and nobody acts.

`SWARMLET_GATE_CUTS` and `SWARMLET_GATE_PARTITIONS` set the number of faults, and `SWARMLET_GATE_SEED` their order.
"""

import http.client
import json
import os
import random
import shutil
import threading
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count, cycle
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools
from lab.cluster import Agent, ApiFailure, Cluster, eventually
from lab.volumes import SHORT_LEASE, Volume, boot, volume_cluster
from lab.workspace import run
from tests.system.databases import Stack, host_of, image_store

CUT_COUNT = int(os.environ.get("SWARMLET_GATE_CUTS", "4"))
PARTITION_COUNT = int(os.environ.get("SWARMLET_GATE_PARTITIONS", "2"))
SEED = int(os.environ.get("SWARMLET_GATE_SEED", "1"))
APPLICATIONS = Path(__file__).parent / "applications"
WITHIN_S = 300.0
WRITE_PAUSE_S = 1.0
BURST_WRITE_COUNT = 12
ROLES = ("primary", "replica", "primary", "leader", "entrance")
LOGIN = "Basic " + b64encode(b"ada:sesame-789").decode()
STARTING = {"interval": "30s", "start_period": "5m", "start_interval": "2s"}

pytestmark = [pytest.mark.full, pytest.mark.timeout(900 + 400 * (CUT_COUNT + PARTITION_COUNT))]


class Site(Stack):
    """A stack that stores a row and a file for each number."""

    volume_names: Sequence[str]
    write_path: str

    def __init__(self, lab: Cluster, name: str, directory: Path) -> None:
        super().__init__(lab, name, directory / name)
        self.directory.mkdir()
        self.acknowledged: set[int] = set()
        self._numbers = count(1)

    @property
    def volumes(self) -> list[Volume]:
        return [self.volume(name) for name in self.volume_names]

    def install(self, services: dict[str, Any], port: int, **settings: Any) -> None:
        services["web"]["x-swarmlet"] = {"ingress": {"host": f"{self.name}.internal", "port": port}}
        declared = {"x-swarmlet": {"replicas": 2, "lease": SHORT_LEASE, **settings}}
        self.deploy(services, **dict.fromkeys(self.volume_names, declared))

    def request(self, agent: Agent, method: str, path: str, body: str | None = None) -> str:
        login = {} if method == "GET" else {"Authorization": LOGIN}  # checking the password is most of Gitea's work
        with closing(http.client.HTTPConnection(agent.host.address, 80, timeout=35)) as connection:
            connection.request(method, path, body, {"Host": f"{self.name}.internal", **login})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ApiFailure(response.status, text)
        return text

    def write(self, agent: Agent) -> None:
        number = next(self._numbers)
        self.request(agent, "PUT", self.write_path.format(number), str(number))
        self.acknowledged.add(number)

    def wait_for_writes(self, write_count: int = 5) -> None:
        expected_count = len(self.acknowledged) + write_count
        eventually(f"{self.name} takes writes", lambda: len(self.acknowledged) >= expected_count, WITHIN_S, 0.1)

    def list_lost(self, numbers: set[int]) -> set[int]:
        """Return those of some numbers whose row or file is missing."""
        raise NotImplementedError

    def read(self, path: str) -> str:
        """Return a page once the site serves it, or an empty text if it is not found."""

        def fetch() -> list[str]:
            try:
                return [self.request(self.cluster.alive()[0], "GET", path)]
            except ApiFailure as failure:
                if failure.status == http.HTTPStatus.NOT_FOUND:
                    return [""]
                raise

        return str(eventually(f"{self.name} serves {path}", fetch, WITHIN_S, 0.5)[0])


class Orders(Site):
    """Flask with PostgreSQL, and its uploads on another volume."""

    volume_names = ("db", "uploads")
    write_path = "/orders/{}"

    def start(self, **settings: Any) -> None:
        web = {
            "image": "localhost/confirmed:1",
            "command": "gunicorn --bind :8000 --threads 4 app:app",
            "environment": {"RELEASE": "1"},
            "volumes": ["uploads:/uploads"],
            "healthcheck": {"test": "curl -fs localhost:8000/release", **STARTING},
        }
        database = {
            "image": "postgres:17",
            "environment": {"POSTGRES_PASSWORD": "sesame-123"},
            "volumes": ["db:/var/lib/postgresql/data"],
            "healthcheck": {"test": "pg_isready -h localhost", **STARTING},
        }
        self.install({"web": web, "db": database}, 8000, **settings)

    def list_lost(self, numbers: set[int]) -> set[int]:
        files = json.loads(self.read("/orders"))
        return {number for number in numbers if files.get(str(number)) != str(number)}

    def is_on_one_node(self) -> bool:
        return len({volume.primary() for volume in self.volumes}) == 1

    def describe_placement(self) -> str:
        views = [self.cluster.alive()[0].get(f"/v1/volumes/{self.name}_{name}") for name in self.volume_names]
        return ", ".join(
            f"{view['name']} on {view['node']} {[copy['node'] for copy in view['copies']]}" for view in views
        )

    def list_rows_without_files(self) -> dict[str, str | None]:
        """Return what each such row has in place of its file's content. None stands for no file."""
        return {number: text for number, text in json.loads(self.read("/orders")).items() if text != number}


class Gitea(Site):
    """Gitea, to which each write adds a package's file."""

    volume_names: Sequence[str] = ("data",)
    write_path = "/api/packages/ada/generic/numbers/1/{}"

    def start(self, database_type: str) -> None:
        web = {
            "image": "localhost/confirmed:1",
            "command": "start-gitea",
            "restart": "unless-stopped",
            "environment": {"DB_TYPE": database_type},
            "volumes": ["data:/data"],
            "healthcheck": {"test": "curl -fs localhost:3000/api/healthz", **STARTING},
        }
        services: dict[str, Any] = {"web": web}
        if database_type == "mysql":
            self.volume_names = ("data", "db")
            web["depends_on"] = {"db": {"condition": "service_healthy"}}
            services["db"] = {
                "image": "mariadb:11",
                "environment": {"MARIADB_ROOT_PASSWORD": "sesame-123", "MARIADB_DATABASE": "gitea"},
                "volumes": ["db:/var/lib/mysql"],
                "healthcheck": {"test": "mariadb --skip-ssl -h 127.0.0.1 -psesame-123 -e 'SELECT 1'", **STARTING},
            }
        self.install(services, 3000)

    def list_lost(self, numbers: set[int]) -> set[int]:
        return {number for number in numbers if self.read(self.write_path.format(number)) != str(number)}


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Cluster]:
    context = tmp_path / "image"
    context.mkdir()
    programs = (conda_tools.install("gitea"), shutil.which("git"), APPLICATIONS / "confirmed_writes/start-gitea")
    for file in (*programs, APPLICATIONS / "orders/app.py"):
        shutil.copy(str(file), context)
    (context / "db_password").write_text("sesame-123")
    (context / "Containerfile").write_text("""
        FROM docker.io/library/python:3
        WORKDIR /app
        COPY app.py .
        COPY db_password /run/secrets/
        COPY gitea git start-gitea /usr/bin/
    """)
    with volume_cluster(image_store(), pool_size="3GiB", can_lose_power=True) as lab:
        lab.start(timeout_s=60)
        for agent in lab.agents:
            options = ("--pull=never", "--layers=false", "--tag=localhost/confirmed:1")
            run(*host_of(agent).local_podman(), "build", *options, str(context), timeout_s=WITHIN_S)
            agent.host.sync()
        yield lab


@contextmanager
def writing(sites: Sequence[Site], pause_s: float = WRITE_PAUSE_S, *, awaits_responses: bool = True) -> Iterator[None]:
    """Keep writing to each site through each node."""
    stop = threading.Event()

    def write(site: Site, agent: Agent) -> None:
        while not stop.wait(pause_s):
            with suppress(OSError, http.client.HTTPException, ApiFailure):
                site.write(agent)

    with ExitStack() as writers:
        for site in sites:
            for agent in site.cluster.agents:
                writer = threading.Thread(target=write, args=(site, agent))
                writer.start()
                if awaits_responses:
                    writers.callback(writer.join)
        writers.callback(stop.set)
        yield


def wait_until_protected(sites: Sequence[Site]) -> None:
    for site in sites:
        site.wait_for_writes(1)
    for site in sites:
        for volume in site.volumes:
            volume.wait_until_settled(replicas=1)


def choose_victim(lab: Cluster, role: str, volume: Volume, chance: random.Random) -> Agent:
    """Return a node with a role. Requests enter at every node."""
    if role == "leader":
        return lab.leader()
    if role == "primary":
        return volume.primary()
    replicas = eventually("a replica is in sync", volume.replicas, WITHIN_S)
    bystanders = [agent for agent in volume.others() if agent not in replicas]
    return chance.choice(bystanders if role == "entrance" and bystanders else replicas)


def test_no_acknowledged_write_is_lost(lab: Cluster, tmp_path: Path) -> None:
    orders = Orders(lab, "orders", tmp_path)
    on_sqlite = Gitea(lab, "sqlite", tmp_path)
    on_mariadb = Gitea(lab, "mariadb", tmp_path)
    orders.start()
    on_sqlite.start("sqlite3")
    on_mariadb.start("mysql")
    sites = (orders, on_sqlite, on_mariadb)
    chance = random.Random(SEED)
    faults = ["power cut"] * CUT_COUNT + ["partition"] * PARTITION_COUNT
    chance.shuffle(faults)
    checked: dict[Site, set[int]] = {site: set() for site in sites}

    with writing(sites):
        for number, (fault, role) in enumerate(zip(faults, cycle(ROLES), strict=False), start=1):
            wait_until_protected(sites)
            # One stack's volumes are on two nodes from time to time. A failover may bring them together again.
            data, database = on_mariadb.volumes
            if number % len(ROLES) == 1 and data.primary() is database.primary():
                data.start_move(chance.choice(data.others()))
                eventually("they are apart", lambda: len({v.primary() for v in on_mariadb.volumes}) == 2, WITHIN_S)
                wait_until_protected(sites)
            eventually("the orders' volumes share a node", orders.is_on_one_node, WITHIN_S)
            wait_until_protected(sites)
            victim = choose_victim(lab, role, chance.choice(chance.choice(sites).volumes), chance)
            placement = orders.describe_placement()
            with writing(sites, pause_s=0.01, awaits_responses=False):  # so that the fault meets rounds at every stage
                orders.wait_for_writes(BURST_WRITE_COUNT)
                began_at = time.monotonic()
                if fault == "power cut":
                    lab.cut_power([victim])
                else:
                    host_of(victim).cut()
            time.sleep(1)  # for the responses that are already on their way
            for site in sites:
                site.wait_for_writes(3)
            took_s = time.monotonic() - began_at

            if fault == "power cut":
                boot(lab, victim)
            else:
                host_of(victim).heal()
            lab.wait_formed(WITHIN_S)
            for site in sites:
                numbers = set(site.acknowledged)
                assert not site.list_lost(numbers - checked[site]), f"{site.name}, after the {fault} of the {role}"
                checked[site] = numbers
            story = f"{victim.name} was lost: {placement} -> {orders.describe_placement()}"
            assert not orders.list_rows_without_files(), f"{story}\n{lab.alive()[0].cli('events').stdout}"
            write_count = sum(map(len, checked.values()))
            outcome = f"writes after {took_s:.0f} s, {write_count} kept"
            print(f"{number}. {fault} of the {role}: {outcome}; {story}", flush=True)  # noqa: T201

    for site in sites:
        assert not site.list_lost(set(site.acknowledged))


def test_writes_without_a_replica_survive_a_power_cut_of_the_primary(lab: Cluster, tmp_path: Path) -> None:
    orders = Orders(lab, "orders", tmp_path)
    orders.start()
    uploads = orders.volume("uploads")
    with writing([orders]):
        wait_until_protected([orders])
        primary, [replica] = uploads.primary(), uploads.replicas()
        lab.cut_power([replica])
        time.sleep(1)
        orders.wait_for_writes(20)
        lab.cut_power([primary])

    for agent in (primary, replica):
        boot(lab, agent)
    lab.wait_formed(WITHIN_S)

    assert not orders.list_lost(orders.acknowledged)


def test_replica_takes_over_after_a_power_cut_of_both_servers(lab: Cluster, tmp_path: Path) -> None:
    orders = Orders(lab, "orders", tmp_path)
    orders.start()
    database = orders.volume("db")
    with writing([orders]):
        wait_until_protected([orders])
        primary, [replica] = database.primary(), database.replicas()
        lab.cut_power([primary, replica])
        boot(lab, replica)
        orders.wait_for_writes()

    assert not orders.list_lost(orders.acknowledged) and not orders.list_rows_without_files()


def test_replication_brings_a_stack_s_volumes_together_with_one_restart(lab: Cluster, tmp_path: Path) -> None:
    def list_task_ids() -> set[str]:
        tasks = lab.tasks(everything=True)
        return {task["id"] for task in tasks if task["service"].startswith("orders.")}

    orders = Orders(lab, "orders", tmp_path)
    orders.start(replicas=1)
    database, uploads = orders.volumes
    database_host = database.primary()
    assert uploads.primary() is not database_host
    earlier_task_ids = list_task_ids()

    with writing([orders]):
        orders.wait_for_writes()
        orders.start()
        wait_until_protected([orders])

    assert [volume.primary() for volume in orders.volumes] == [database_host, database_host]
    assert database.replicas() == uploads.replicas()
    assert len(list_task_ids() - earlier_task_ids) == 2
    assert not orders.list_lost(orders.acknowledged)


def test_acknowledged_writes_are_lost_without_the_gate(lab: Cluster, tmp_path: Path) -> None:
    orders = Orders(lab, "orders", tmp_path)
    orders.start(confirm_writes=False, sync_interval="20s")
    database = orders.volume("db")
    wait_for_first_write = lambda: orders.write(lab.agents[0]) or True  # noqa: E731
    eventually("the site takes writes", wait_for_first_write, WITHIN_S)
    for volume in orders.volumes:
        volume.wait_until_settled(replicas=1)
    database.wait_until_replicated()

    with writing([orders]):
        orders.wait_for_writes()
        lab.cut_power([database.primary()])
        time.sleep(1)
        orders.wait_for_writes()

    assert orders.list_lost(orders.acknowledged)
