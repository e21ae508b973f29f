"""Three servers that an earlier version's own CLI has set up are upgraded under writes, and keep everything."""

import http.client
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from lab import backup_servers, earlier
from lab.cluster import SWARMLET, ApiFailure, eventually
from lab.distribution import CantBeHad
from lab.forges import Checkout, Gitea
from lab.projects import install_podman
from lab.registry import registry
from lab.servers import ServerLab, server_lab
from lab.upstream import MAPPING, stand_ins
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.node.config.cluster_keys import select_host_overrides
from tests.system.test_cluster_upgrade import SETTINGS
from tests.system.test_interrupted_migrations import get
from tests.system.upgrades import check_files, parse_customers

pytestmark = [pytest.mark.full, pytest.mark.alone, pytest.mark.parts(3)]

WITHIN_S = 600.0
OVERRIDES = [*SETTINGS.split()[1::2], "volumes.pool_size=1GiB", "scanning.database_url="]
PAGE = """
services:
  web:
    image: docker.io/library/python:3
    command: [python3, -m, http.server, "8000", -d, /site]
    volumes: ["./site:/site:ro"]
    x-swarmlet: {ingress: {host: page.internal, port: 8000}}
"""


class Owner:
    """The owner of three servers, with a laptop, a Git server and a bucket."""

    def __init__(self, lab: ServerLab, cleanup: ExitStack, commit: str) -> None:
        self.home = home = lab.workspace.path / "home"
        gateway = lab.network.gateway
        home.mkdir()
        (home / "images").symlink_to(stand_ins())
        address, registries = cleanup.enter_context(registry(home, gateway))
        registries.write_text(MAPPING.format(address=address))
        self.bucket = cleanup.enter_context(backup_servers.s3_server(home, gateway))
        self.gitea = Gitea(lab.workspace, gateway)
        self.gitea.request("POST", "user/repos", {"name": "page", "private": True, "default_branch": "main"})
        self.page = Checkout(home / "page", self.gitea.url("ada/page", user="ada"))
        self.page.git("config", "http.sslCAInfo", str(self.gitea.ca_file))
        self.project = shutil.copytree(Path(__file__).parent / "applications/orders", home / "orders")
        self.servers = [lab.create(preinstalled=True) for _ in range(3)]
        for server in self.servers:
            server.run("mkdir -p /etc/containers/registries.conf.d")
            server.path("/etc/containers/registries.conf.d/lab.conf").write_text(registries.read_text())
        self.program = earlier.check_out(commit).program
        self.environment = lab.environment | {
            "PATH": f"{install_podman(lab.workspace.path / 'dev')}:{lab.environment['PATH']}",
            "SWARMLET_BUILD_ENGINE": "podman",
            "CONTAINERS_REGISTRIES_CONF": str(registries),
            "AWS_ACCESS_KEY_ID": backup_servers.ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": backup_servers.SECRET_KEY,
            "DB_PASSWORD": "sesame-123",
            "RELEASE": "1",
            **dict.fromkeys(("no_proxy", "NO_PROXY"), gateway),
        }
        self.acknowledged = set[int]()
        self.failures = list[str]()
        self._numbers = count(1)

    def run(self, command: str, stdin: str = "", **variables: str) -> str:
        done = subprocess.run(
            [self.program, *command.split()], cwd=self.project, env=self.environment | variables, text=True,
            input=stdin, capture_output=True, timeout=2 * WITHIN_S, check=False,
        )  # fmt: skip
        sys.stdout.write(f"$ swarmlet {command}\n{done.stderr}{done.stdout}")
        assert done.returncode == 0, done.stderr + done.stdout
        return done.stdout

    def request(self, method: str, path: str, body: str | None = None, host: str = "orders.internal") -> str:
        with closing(http.client.HTTPConnection(self.servers[0].address, 80, 30)) as connection:
            connection.request(method, path, body, {"Host": host})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != http.HTTPStatus.OK:
            raise ApiFailure(response.status, text)
        return text

    def write(self) -> int:
        number = next(self._numbers)
        self.request("PUT", f"/orders/{number}", str(number))
        self.acknowledged.add(number)
        return number

    def read(self) -> set[int]:
        text = eventually("the orders are served", lambda: self.request("GET", "/orders"), WITHIN_S, 1)
        return check_files(parse_customers(text))

    def push_page(self, text: str) -> None:
        self.page.push({"compose.yaml": PAGE, "site/index.html": text})

    def wait_for_page(self, text: str) -> None:
        eventually(f"the page says {text}", lambda: self.request("GET", "/", host="page.internal") == text, WITHIN_S, 1)

    def list_containers(self) -> list[str]:
        """Return the id and the start time of each running container of the two stacks."""
        lines = []
        for server in self.servers:
            lines += server.run("podman ps --format '{{.Labels}} {{.ID}} {{.StartedAt}}'").splitlines()
        return sorted(line.rpartition("]")[2] for line in lines if "service:orders." in line or "service:page." in line)

    @contextmanager
    def writing(self) -> Iterator[None]:
        stop = threading.Event()

        def write_until_stopped() -> None:
            while not stop.wait(0.3):
                try:
                    self.write()
                except (OSError, http.client.HTTPException, ApiFailure) as error:
                    self.failures.append(repr(error))

        writer = threading.Thread(target=write_until_stopped)
        writer.start()
        try:
            yield
        finally:
            stop.set()
            writer.join()


@pytest.fixture(params=earlier.COMMITS)
def commit(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def owner(commit: str) -> Iterator[Owner]:
    try:
        with server_lab() as lab, ExitStack() as cleanup:
            yield Owner(lab, cleanup, commit)
            for server in lab.servers:
                with suppress(OSError):
                    sys.stdout.write(server.run("journalctl -n 80 -u 'swarmlet*' -o cat | cut -c-260", check=False))
    except CantBeHad as reason:
        pytest.skip(str(reason))


def set_up(owner: Owner, commit: str) -> tuple[str, set[int], set[int]]:
    """Use the earlier version. Return a token, and the orders in its deploy's snapshot and in its backup."""
    is_first = commit == earlier.COMMITS[0]
    first, *others = (f"node{number}=root@{server.address}" for number, server in enumerate(owner.servers, 1))
    owner.run(f"machine init {first} --set {' --set '.join(OVERRIDES)}")
    owner.run(f"machine add {' '.join(others)} --set {' --set '.join(select_host_overrides(OVERRIDES))}")
    token = owner.run("auth token ci --role deployer --stack orders").strip()
    owner.push_page("first")
    connect = "stack follow page" if is_first else "git connect page"
    options = f"--token-stdin --ca-file {owner.gitea.ca_file}"
    owner.run(f"{connect} {owner.gitea.url('ada/page')} {options}", stdin=owner.gitea.tokens["ada"])

    owner.run(f"{'volume ' * is_first}backup repository set default {owner.bucket}")
    owner.run("deploy")
    in_snapshot = {eventually("an order is taken", owner.write, WITHIN_S, 1)}
    owner.environment["RELEASE"] = "2"
    owner.run("deploy --snapshot" if is_first else "deploy")
    in_backup = in_snapshot | {eventually("an order is taken", owner.write, WITHIN_S, 1)}
    for command in ["volume backup run orders_db", "volume backup run orders_uploads"] if is_first else ["backup"]:
        owner.run(command)
    owner.wait_for_page("first")
    return token, in_snapshot, in_backup


def test_an_upgrade_under_writes_keeps_everything(owner: Owner, commit: str) -> None:
    token, in_snapshot, in_backup = set_up(owner, commit)
    containers = owner.list_containers()
    assert len(containers) == 3

    owner.program = SWARMLET
    upgraded_at = time.time()
    with owner.writing():
        assert "succeeded" in owner.run("cluster upgrade --yes --settle 1s --health-timeout 5m")
        assert "nothing changed" in owner.run("deploy")

    assert owner.failures == [] and owner.read() == owner.acknowledged and len(owner.acknowledged) > 20
    assert owner.list_containers() == containers
    status = json.loads(owner.run("status -o json"))
    assert status["feature_level"] == SUPPORTED_LEVEL
    whoami = f"curl -sk -H 'Authorization: Bearer {token}' https://localhost:8420/v1/whoami"
    assert "token:ci" in owner.servers[1].run(whoami)
    owner.push_page("second")
    owner.wait_for_page("second")

    saved = get(owner.servers[0], "stacks/orders/timeline")["items"]
    old_backups = [point for point in saved if point["kind"] == "backup" and point["taken_at"] < upgraded_at]
    old_backup = max(old_backups, key=lambda point: point["taken_at"])
    owner.run("restore orders --before 2 --yes --force")
    assert (owner.read(), owner.request("GET", "/release")) == (in_snapshot, "1")
    owner.run(f"restore orders --from {old_backup['id']} --yes --force")
    assert owner.read() == in_backup
