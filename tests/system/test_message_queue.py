"""RabbitMQ, PostgreSQL and a Celery worker through a deploy, an edit, a restart, a drain and a reboot.

During each step, messages that the broker has confirmed are waiting in its queue. The tests run in order on one stack,
with the default policy and swarmlet's default waits.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lab.cluster import Agent, Cluster, NotYet, cluster, eventually
from lab.volumes import boot
from tests.system.databases import image_store, output

pytestmark = pytest.mark.full
FILES = Path(__file__).parent / "applications" / "message_queue"
WITHIN_S = 240.0
ORDERS_PER_STEP = 5


class Shop:
    """The application, with what it must have recorded so far."""

    def __init__(self, lab: Cluster, directory: Path) -> None:
        self.cluster, self.directory = lab, directory
        self.releases: list[str] = []
        self.orders: dict[str, str] = {}
        """The edition of the code that must have processed each order."""
        self.edition = "first"

    def cli(self, *arguments: str, release: str = "") -> str:
        return self.cluster.alive()[0].cli(*arguments, timeout_s=WITHIN_S, environment={"RELEASE": release}).stdout

    def deploy(self, release: str) -> None:
        self.cli("deploy", "orders", "-f", str(self.directory / "compose.yaml"), release=release)
        self.releases.append(release)

    def execute(self, service: str, *command: str) -> list[str]:
        """Run a command in a service's task until it succeeds, and return its lines."""

        def attempt() -> list[list[str]]:
            done = self.cluster.alive()[0].cli("exec", f"orders.{service}", *command, check=False)
            if done.returncode:
                raise NotYet(output(done))
            return [done.stdout.splitlines()]

        return list(eventually(f"{service} runs {command}", attempt, WITHIN_S, 1)[0])

    def query(self, statement: str) -> list[str]:
        return self.execute("db", "psql", "--username=orders", "-Atc", statement)

    def host_of(self, service: str) -> Agent:
        (task,) = self.cluster.tasks(f"orders.{service}")
        return next(agent for agent in self.cluster.agents if agent.name == task["node"])

    @contextmanager
    def with_waiting_orders(self, step: str) -> Iterator[None]:
        """Queue orders before the block. After it, check that they are processed and that nothing else is lost."""
        orders = [f"{step}-{number}" for number in range(ORDERS_PER_STEP)]
        self.execute("worker", "python3", "orders.py", "publish", *orders)
        assert len(self.query("SELECT name FROM orders")) == len(self.orders), "the new orders must still be waiting"
        yield
        self.cluster.wait_converged("orders", WITHIN_S)
        self.orders |= dict.fromkeys(orders, self.edition)
        self.execute("worker", "python3", "orders.py", "release")
        eventually("every order is recorded", lambda: len(self.query("TABLE orders")) == len(self.orders), 60, 1)
        self.execute("worker", "python3", "orders.py", "hold")

        assert dict(row.split("|") for row in self.query("TABLE orders")) == self.orders
        assert set(self.execute("worker", "cat", "journal.txt")) == self.orders.keys()
        assert self.query("SELECT release FROM migrations ORDER BY number") == self.releases


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = shutil.copytree(FILES, tmp_path_factory.mktemp("project") / "orders")
    with cluster(3, "podman", images=image_store(), can_lose_power=True) as lab:
        lab.policy_level = None
        lab.use_default_observation()
        lab.start()
        deployed = Shop(lab, directory)
        deployed.deploy("1")
        yield deployed


def test_an_unchanged_deploy(shop: Shop) -> None:
    with shop.with_waiting_orders("unchanged"):
        assert "nothing changed" in shop.cli(
            "deploy", "orders", "-f", str(shop.directory / "compose.yaml"), release="1"
        )


def test_a_new_release(shop: Shop) -> None:
    with shop.with_waiting_orders("release"):
        shop.deploy("2")


def test_an_edit_of_the_mounted_source(shop: Shop) -> None:
    source = shop.directory / "src" / "orders.py"
    with shop.with_waiting_orders("edit"):
        source.write_text(source.read_text().replace('EDITION = "first"', 'EDITION = "second"'))
        shop.edition = "second"
        shop.deploy("2")


def test_a_restart(shop: Shop) -> None:
    with shop.with_waiting_orders("restart"):
        shop.cli("restart", "orders")


@pytest.mark.parametrize("service", ["queue", "worker"])
def test_a_drain(shop: Shop, service: str) -> None:
    host = shop.host_of(service)
    with shop.with_waiting_orders(f"drain-{service}"):
        shop.cli("machine", "drain", "--force", "--yes", host.name)
        shop.cli("machine", "uncordon", host.name)

    assert shop.host_of(service) is not host


def test_a_drain_while_the_stack_is_stopped(shop: Shop) -> None:
    host = shop.host_of("queue")
    with shop.with_waiting_orders("stopped"):
        shop.cli("stop", "orders")
        shop.cli("machine", "drain", "--force", "--yes", host.name)
        shop.cli("machine", "uncordon", host.name)
        shop.cli("start", "orders")

    assert shop.host_of("queue") is not host


def test_a_reboot_of_all_hosts(shop: Shop) -> None:
    with shop.with_waiting_orders("reboot"):
        # RabbitMQ 4 confirms a message to a classic queue without syncing it. Only its own files are synced here.
        shop.execute("queue", "find", "/var/lib/rabbitmq", "-exec", "sync", "{}", "+")
        for agent in shop.cluster.agents:
            agent.lose_host()
        for agent in shop.cluster.agents:
            boot(shop.cluster, agent)
        shop.cluster.wait_formed(WITHIN_S)
