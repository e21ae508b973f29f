"""Real-world Compose applications, with each service on a different host from the services it calls.

The Compose files do not mention hosts; placement is added here. Requests come from outside through published ports and
must succeed again after the container with the data is killed.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any
from xmlrpc.client import ServerProxy

import pytest

from lab import public_images
from lab.cluster import Cluster, eventually, fetch_body, kill_container
from lab.distribution import CantBeHad
from tests.system.test_names import on

pytestmark = pytest.mark.full

FILES = Path(__file__).parent / "applications"
SETTLED_WITHIN_S = 60.0
"""Allows for database log recovery with two CPUs shared by all hosts."""
ANSWERED_WITHIN_S = 30.0
"""Allows for programs that load lazily on their first request."""


@pytest.fixture(scope="module")
def images() -> Path:
    try:
        return public_images.store()
    except CantBeHad as reason:
        pytest.skip(str(reason))


@contextmanager
def deployed(cluster: Cluster, name: str, directory: Path, **hosts: int) -> Iterator[None]:
    """Deploy an application for the duration of the block. `hosts` maps each service to a host number."""
    places = {
        service: {"deploy": {"placement": {"constraints": [f"node.hostname == {cluster.agents[number - 1].name}"]}}}
        for service, number in hosts.items()
    }
    added = directory / "places.yaml"
    added.write_text(json.dumps({"services": places}))
    agent = cluster.agents[0]
    agent.cli("deploy", "--file", str(FILES / name / "compose.yaml"), "--file", str(added), name)
    try:
        yield
    except Exception as error:
        error.add_note(agent.cli("logs", name, "--tail", "15", check=False).stdout)
        raise
    finally:
        agent.cli("rm", name, "--yes")


def visit(host: str, port: int, path: str = "/", **form: str) -> str:
    """Send a request, with a form if fields are given."""
    return fetch_body(host, port, path, ANSWERED_WITHIN_S, form or None)


def crash(cluster: Cluster, service: str) -> None:
    (task,) = cluster.tasks(service)
    kill_container(next(agent for agent in cluster.agents if agent.name == task["node"]), task["id"])


def test_wordpress_recovers_from_a_database_crash(three_hosts: Cluster, tmp_path: Path) -> None:
    one, two, three = three_hosts.addresses

    def titles() -> list[str]:
        return [post["title"]["rendered"] for post in json.loads(visit(three, 8081, "/?rest_route=/wp/v2/posts"))]

    with deployed(three_hosts, "blog", tmp_path, wordpress=2, db=1):
        admin = {"user_name": "ada", "admin_password": "engine", "admin_password2": "engine"}
        site = {"weblog_title": "Notes", "admin_email": "ada@example.org"}
        visit(one, 8081, "/wp-admin/install.php?step=2", **admin, **site)
        with ServerProxy(f"http://{two}:8081/xmlrpc.php") as blog:
            blog.wp.newPost(1, "ada", "engine", {"post_title": "Note G", "post_status": "publish"})

        assert "Note G" in titles()
        statement = "SELECT post_title FROM wp_posts"
        assert "Note G" in on(
            three_hosts, "blog.db", "mariadb", "--user=blog", "--password=ink", "blog", "-e", statement
        )

        crash(three_hosts, "blog.db")
        eventually("the blog is back", lambda: "Note G" in titles(), SETTLED_WITHIN_S)


def test_proxied_web_app_recovers_from_a_database_crash(three_hosts: Cluster, tmp_path: Path) -> None:
    one, two, three = three_hosts.addresses
    own_address = one.rpartition(".")[0] + ".254"

    with deployed(three_hosts, "guestbook", tmp_path, proxy=1, app=2, db=3, cache=1):
        visit(one, 8082, name="Ada")
        assert json.loads(visit(two, 8082)) == {"guests": {"Ada": own_address}, "looks": 1}
        assert json.loads(visit(three, 8082))["looks"] == 2
        rows = on(three_hosts, "guestbook.db", "psql", "--username=guests", "-Atc", "SELECT name FROM guests")
        assert rows.split() == ["Ada"]

        crash(three_hosts, "guestbook.db")
        eventually("a guest can write again", lambda: visit(two, 8082, name="Grace") == "", SETTLED_WITHIN_S)
        assert json.loads(visit(one, 8082))["guests"].keys() == {"Ada", "Grace"}


def test_app_with_a_queue_and_a_worker_recovers_from_a_database_crash(three_hosts: Cluster, tmp_path: Path) -> None:
    one, two, _ = three_hosts.addresses

    def is_welcomed(name: str) -> bool:
        return json.loads(visit(two, 8083))[name] == f"Welcome, {name}"

    with deployed(three_hosts, "members", tmp_path, web=3, worker=3, migrate=3, db=1, queue=2):
        visit(one, 8083, name="Ada")
        eventually("the worker welcomes her", lambda: is_welcomed("Ada"), SETTLED_WITHIN_S)

        crash(three_hosts, "members.db")
        names = (f"guest{number}" for number in count())
        members = eventually("others join", lambda: visit(one, 8083, name=next(names)), SETTLED_WITHIN_S)
        latest = list(json.loads(members))[-1]
        eventually("the worker welcomes them", lambda: is_welcomed(latest), SETTLED_WITHIN_S)


def test_prometheus_scrapes_every_host_and_keeps_its_data_after_a_crash(three_hosts: Cluster, tmp_path: Path) -> None:
    _, two, three = three_hosts.addresses

    def query_prometheus(path: str) -> Any:
        return json.loads(visit(two, 9090, f"/api/v1/{path}"))["data"]

    def up(at: str) -> dict[str, int]:
        found = query_prometheus(f"query?query=sum by (job) (up)&time={at}".replace(" ", "%20"))["result"]
        return {result["metric"]["job"]: int(result["value"][1]) for result in found}

    with deployed(three_hosts, "monitoring", tmp_path, prometheus=1, alertmanager=2):
        everybody = {"prometheus": 1, "alertmanager": 1, "hosts": 3}
        eventually("all targets are up", lambda: up(f"{time.time()}") == everybody, SETTLED_WITHIN_S)
        seen_at = f"{time.time()}"
        eventually("an alert arrives", lambda: "Watchdog" in visit(three, 9093, "/api/v2/alerts"), SETTLED_WITHIN_S)

        crash(three_hosts, "monitoring.prometheus")
        eventually("it knows what it saw before", lambda: up(seen_at) == everybody, SETTLED_WITHIN_S)
        eventually("all targets are up again", lambda: up(f"{time.time()}") == everybody, SETTLED_WITHIN_S)


def test_replicated_postgres_recovers_from_a_leader_crash(three_hosts: Cluster, tmp_path: Path) -> None:
    """The members advertise their own addresses to each other."""
    one, two, _ = three_hosts.addresses

    def query(host: str, statement: str) -> str:
        """Run a statement through the published port."""
        server = f"host={host} user=postgres password=elephant connect_timeout=5"
        return on(three_hosts, "postgres.proxy", "psql", server, "-Atc", statement).strip()

    def has(database: str, statement: str) -> bool:
        return on(three_hosts, f"postgres.{database}", "psql", "-Atc", statement).strip() == "t"

    with deployed(three_hosts, "postgres", tmp_path, etcd1=1, etcd2=2, etcd3=3, db1=1, db2=2, proxy=3):
        created = "CREATE TABLE notes AS SELECT 'first' AS note"
        eventually("one leads", lambda: query(one, created) == "SELECT 1", SETTLED_WITHIN_S)
        assert query(two, "SELECT note FROM notes") == "first"
        followed = "SELECT EXISTS (SELECT FROM pg_tables WHERE tablename = 'notes')"
        for database in ("db1", "db2"):
            eventually("both have it", lambda database=database: has(database, followed), SETTLED_WITHIN_S)

        leader = next(name for name in ("db1", "db2") if not has(name, "SELECT pg_is_in_recovery()"))
        crash(three_hosts, f"postgres.{leader}")
        added = "INSERT INTO notes VALUES ('second')"
        eventually("one leads again", lambda: query(two, added) == "INSERT 0 1", SETTLED_WITHIN_S)
        assert query(one, "SELECT count(*) FROM notes") == "2"
