"""One table of risky and harmless changes gets the same decisions from every client that can deploy.

Each client has one stack. A risky change leaves it untouched, and a harmless one stays. The rows are independent.
"""

import asyncio
import io
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, redirect_stderr
from copy import deepcopy
from fnmatch import fnmatch
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from anyio.from_thread import start_blocking_portal
from mcp import Client, StdioServerParameters

from lab.bridge import within
from lab.cluster import SWARMLET, Agent, ApiFailure, NotYet, cluster, eventually
from lab.forges import TOKEN, StandInForge, send_webhook
from lab.outbound import ALLOW_LOOPBACK
from lab.terminal import OPEN_API, at_a_terminal, client_environment
from lab.volumes import volumes_directory
from swarmlet.main.cli import main
from tests.features.dashboard.dashboard_builders import follow_link
from tests.system.databases import IDLE, WITHIN_S, host_of

pytestmark = pytest.mark.timeout(900)
FAILURE_STATUS, HELD_STATUS = 1, 3
Compose = dict[str, Any]

MYSQL_COMMAND = "sh -c 'sleep 3600 || mysqld --datadir={}'"
BASE: Compose = {
    "services": {
        "app": {**IDLE, "volumes": ["data:/data", "cache:/cache", "./uploads:/uploads", "/srv/STACK/old:/host"]},
        "postgres": {**IDLE, "environment": {"PGDATA": "/rows/one"}, "volumes": ["rows:/rows"]},
        "mysql": {**IDLE, "command": MYSQL_COMMAND.format("/tables/one"), "volumes": ["tables:/tables"]},
        "queue": {**IDLE, "volumes": ["/spool"]},
        "search": {**IDLE, "volumes": ["index:/index"]},
        "reader": {**IDLE, "volumes": ["data:/data:ro"]},
        "web": IDLE,
        "spare": IDLE,
    },
    "volumes": {"data": {}, "cache": {}, "rows": {}, "tables": {}, "index": {}, "fresh": {}, "extra": {}},
}
"""`STACK` stands for the stack's name. No service mounts `fresh` or `extra`."""


class Change(NamedTuple):
    edit: Callable[[Compose], object]
    endangered_volumes: tuple[str, ...] = ()
    """A pattern for the name of each volume that the change would detach."""
    needs_project_files: bool = False
    """The dashboard has only the Compose file, and so cannot make this change at all."""


def set_keys(service: str, **keys: object) -> Callable[[Compose], object]:
    def edit(compose: Compose) -> None:
        compose["services"][service] = {**compose["services"].get(service, IDLE), **keys}

    return edit


def remount(*, remove: tuple[str, ...] = (), add: tuple[str, ...] = ()) -> Callable[[Compose], object]:
    def edit(compose: Compose) -> None:
        mounts = compose["services"]["app"]["volumes"]
        for mount in remove:
            mounts.remove(mount)
        mounts.extend(add)

    return edit


def replace_mount(old: str, new: str) -> Callable[[Compose], object]:
    return remount(remove=(old,), add=(new,))


def remove_service(name: str) -> Callable[[Compose], object]:
    return lambda compose: compose["services"].pop(name)


def rename_service(old: str, new: str) -> Callable[[Compose], object]:
    return lambda compose: compose["services"].update({new: compose["services"].pop(old)})


DATA, UPLOADS, HOST_PATH, SPOOL = ("*_data",), ("*uploads*",), ("*old*",), ("*spool*",)
CHANGES = {
    # Risky.
    "renamed-volume": Change(replace_mount("data:/data", "fresh:/data"), DATA),
    "changed-mount-path": Change(replace_mount("data:/data", "data:/var/data"), DATA),
    "removed-mount": Change(remount(remove=("data:/data",)), DATA),
    "volume-to-host-path": Change(replace_mount("data:/data", "/srv/STACK/new:/data"), DATA),
    "host-path-to-volume": Change(replace_mount("/srv/STACK/old:/host", "fresh:/host"), HOST_PATH),
    "changed-host-path": Change(replace_mount("/srv/STACK/old:/host", "/srv/STACK/new:/host"), HOST_PATH),
    "named-to-anonymous": Change(replace_mount("data:/data", "/data"), DATA),
    "anonymous-to-named": Change(set_keys("queue", volumes=["fresh:/spool"]), SPOOL),
    "renamed-service-with-anonymous-volume": Change(rename_service("queue", "broker"), SPOOL),
    "removed-service-with-data": Change(remove_service("postgres"), ("*_rows",)),
    "nested-new-volume": Change(remount(add=("fresh:/data/pictures",)), DATA),
    "swapped-volumes": Change(
        remount(remove=("data:/data", "cache:/cache"), add=("data:/cache", "cache:/data")), ("*_cache", *DATA)
    ),
    "read-only-relative-directory": Change(
        replace_mount("./uploads:/uploads", "./uploads:/uploads:ro"), UPLOADS, needs_project_files=True
    ),
    "renamed-relative-directory": Change(
        replace_mount("./uploads:/uploads", "./media:/uploads"), UPLOADS, needs_project_files=True
    ),
    "relative-directory-to-volume": Change(replace_mount("./uploads:/uploads", "fresh:/uploads"), UPLOADS),
    "changed-volume-name": Change(
        lambda compose: compose["volumes"].update(cache={"name": "STACK_other"}), ("*_cache",)
    ),
    "changed-pgdata": Change(set_keys("postgres", environment={"PGDATA": "/rows/two"}), ("*_rows",)),
    "changed-datadir": Change(set_keys("mysql", command=MYSQL_COMMAND.format("/tables/two")), ("*_tables",)),
    # Harmless.
    "environment": Change(set_keys("app", environment={"LOG_LEVEL": "debug"})),
    "command": Change(set_keys("queue", command=["sleep", "3601"])),
    "labels": Change(set_keys("postgres", labels={"team": "shop"})),
    "hostname": Change(set_keys("mysql", hostname="tables")),
    "restart-policy": Change(set_keys("web", restart="always")),
    "health-check": Change(set_keys("web", healthcheck={"test": ["CMD", "true"], "interval": "1m"})),
    "more-replicas": Change(set_keys("web", scale=2)),
    "added-service": Change(set_keys("worker")),
    "added-reader": Change(set_keys("backup", volumes=["cache:/cache:ro"])),
    "added-migration": Change(set_keys("migrate", command=["true"], restart="no", volumes=["data:/data"])),
    "added-volume": Change(remount(add=("extra:/extra",))),
    "second-mount-of-a-volume": Change(remount(add=("cache:/also-cache",))),
    "removed-stateless-service": Change(remove_service("spare")),
    "removed-reader": Change(remove_service("reader")),
    "renamed-service-with-named-volume": Change(rename_service("search", "finder")),
    "added-dependency": Change(set_keys("web", depends_on=["mysql"])),
}
REPRESENTATIVES = ("renamed-volume", "environment")


class Shop:
    """A project and its stack, deployed by a script. The subclasses are the other clients."""

    stack = "script"
    """It also names the client."""

    def __init__(self, agent: Agent, directory: Path, cleanup: ExitStack) -> None:
        self.agent = agent
        self.cleanup = cleanup
        self.root = directory
        self.directory = directory / "project"
        self.compose = json.loads(json.dumps(BASE))  # unlike `deepcopy`, this unshares the services' parts
        """The content of the current deployment."""
        host_directory = host_of(agent).srv / self.stack
        for path in (self.directory / "uploads", self.directory / "media", host_directory / "old"):
            path.mkdir(parents=True)
            (path / "file").write_text(path.name)

    def create(self) -> None:
        """Create the stack with its first deployment."""
        self.write(self.compose)
        assert self.run_cli("deploy", self.stack) == 0

    def send(self, *, expects_hold: bool) -> None:
        """Deploy the project, and check what the client tells its user."""
        assert self.run_cli("deploy", self.stack, "--yes") == (HELD_STATUS if expects_hold else 0)

    def write(self, compose: Compose) -> None:
        (self.directory / "compose.yaml").write_text(json.dumps(compose).replace("STACK", self.stack))

    def deploy(self, compose: Compose, *, expects_hold: bool) -> dict[str, Any]:
        """Deploy a Compose file, and return the deployment once it has ended or is held."""
        self.write(compose)
        number = max((deployment["number"] for deployment in self.read_history()), default=0) + 1
        self.send(expects_hold=expects_hold)
        return self.wait_for(number, "held")

    def wait_for(self, number: int, status: str = "") -> dict[str, Any]:
        """Return a deployment once it has ended, or has this status."""

        def find() -> dict[str, Any]:
            deployment: dict[str, Any] = self.get(f"stacks/{self.stack}/deployments/{number}")
            if not deployment["ended_at"] and deployment["status"] != status:
                raise NotYet(deployment)
            return deployment

        decided = dict(eventually(f"deployment {number} is decided", find, WITHIN_S, 0.1))
        # pytest shows this only for a test that fails.
        for line in self.get(f"stacks/{self.stack}/deployments/{number}/log")["lines"]:
            sys.stderr.write(f"{line['text']}\n")
        return decided

    def get(self, path: str) -> Any:
        return self.agent.get(f"/v1/{path}")

    def on_host_network(self) -> AbstractContextManager[None]:
        assert self.agent.process is not None
        return within(f"/proc/{self.agent.process.pid}/ns/net")

    def read_history(self) -> list[dict[str, Any]]:
        return list(self.get(f"stacks/{self.stack}/deployments")["items"])

    def run_cli(self, *arguments: str) -> object:
        """Run a command in this process, which spares its imports, and return its exit status."""
        errors = io.StringIO()  # which is no terminal, even if pytest captures nothing
        with pytest.MonkeyPatch.context() as patch, redirect_stderr(errors), pytest.raises(SystemExit) as end:
            patch.setenv("SWARMLET_ADDR", f"unix://{self.agent.socket}")
            patch.setattr(sys, "argv", ["swarmlet", *arguments])
            patch.chdir(self.directory)
            main()
        sys.stderr.write(errors.getvalue())
        return end.value.code

    def describe_production(self) -> dict[str, object]:
        """Return the stack's deployment, services, tasks and volumes, and the files in those."""
        stack = self.get(f"stacks/{self.stack}")
        description: dict[str, object] = {"deployment": stack["deployment"]}
        for service in stack["services"]:
            tasks = self.get(f"tasks?service={service['id']}")["items"]
            ready_tasks = {(task["id"], task["restarts"]) for task in tasks if task["ready"]}
            description[service["id"]] = (service["revision"], ready_tasks)
        for volume in self.get("volumes")["items"]:
            if volume["stack"] == self.stack:
                files = sorted((volumes_directory(self.agent) / volume["id"] / "data").rglob("*"))
                description[volume["name"]] = (volume["id"], volume["epoch"], files)
        return description


class TerminalShop(Shop):
    stack = "terminal"

    def send(self, *, expects_hold: bool, answer: str = "n") -> None:
        command: list[str | Path] = ["env", "--chdir", self.directory, SWARMLET, "deploy", self.stack]
        with at_a_terminal(command, client_environment(self.agent)) as terminal:
            if expects_hold:
                terminal.expect(r"detaches-data:(?s:.*)Accept th.*\[y/N\]", WITHIN_S)
                terminal.type(f"{answer}\n")
            screen = terminal.read_to_end(WITHIN_S)
            is_declined = expects_hold and answer == "n"
            assert terminal.process.returncode == (FAILURE_STATUS if is_declined else 0), screen


class DashboardShop(Shop):
    stack = "dashboard"

    def create(self) -> None:
        super().create()
        with self.on_host_network():
            link = self.agent.cli("dashboard", environment={"BROWSER": "true"}).stdout
            self._visitor = asyncio.run(follow_link(link))

    def _ask(self, line: str, body: object = None) -> Any:
        with self.on_host_network():
            status, reply = asyncio.run(self._visitor.ask(line, body))
        if status != HTTPStatus.OK:
            raise ApiFailure(status, reply["detail"])
        return reply

    def send(self, *, expects_hold: bool) -> None:
        """Send the requests of the Compose editor: its review of the plan, and then the deploy."""
        source = self._ask(f"GET /v1/stacks/{self.stack}/source")
        text = (self.directory / "compose.yaml").read_text()
        request = {"edits": source["version"], "filename": source["compose_files"][0], "compose": text}
        plan = self._ask(f"PUT /v1/dry-run/stacks/{self.stack}", request)
        reply = self._ask(f"PUT /v1/stacks/{self.stack}", request)
        assert (reply["status"] == "held") == expects_hold, reply
        assert plan["risks"] == reply["risks"]


class McpShop(Shop):
    stack = "mcp"

    def create(self) -> None:
        super().create()
        grant = {"name": "agent", "role": "deployer", "stacks": [self.stack]}
        token = self.agent.request("POST", "/v1/access/tokens", grant)["credential"]
        environment = client_environment(self.agent) | {"SWARMLET_TOKEN": token}
        server = StdioServerParameters(
            command=str(SWARMLET), args=["mcp", "--write"], env=environment, cwd=self.directory
        )
        self._portal = self.cleanup.enter_context(start_blocking_portal())
        client = Client(server, read_timeout_seconds=WITHIN_S)
        self._client = self.cleanup.enter_context(self._portal.wrap_async_context_manager(client))

    def send(self, *, expects_hold: bool) -> None:
        result = self._portal.call(self._client.call_tool, "deploy", {"stack": self.stack})
        assert bool(result.is_error) == ("is held" in str(result.content)) == expects_hold, result.content


class GitShop(Shop):
    stack = "git"

    def create(self) -> None:
        with self.on_host_network():
            forge = self.cleanup.enter_context(closing(StandInForge(self.root / "forge")))
        self._checkout = forge.check_out(self.directory)
        self.write(self.compose)
        self._checkout.push({})
        request = {"options": {"url": forge.url}, "token": TOKEN}
        self._secret = self.agent.request("PUT", f"/v1/stacks/{self.stack}/git", request)["webhook_secret"]
        assert self.wait_for(1)["status"] == "healthy"

    def send(self, *, expects_hold: bool) -> None:
        self._checkout.push({})
        eventually("a webhook is accepted", lambda: send_webhook(self.agent, self.stack, self._secret) == 200, 30, 0.5)


CLIENTS = {client.stack: client for client in (Shop, TerminalShop, DashboardShop, McpShop, GitShop)}


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with cluster(1, "podman") as lab:
        lab.agents[0].environment["no_proxy"] = "*"
        lab.agents[0].own_settings["outbound.allow"] = ALLOW_LOOPBACK  # where the forge is
        lab.start(*OPEN_API)  # for the webhooks
        yield lab.agents[0]


@pytest.fixture(scope="module", params=CLIENTS)
def shop(agent: Agent, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with ExitStack() as cleanup:
        shop = CLIENTS[request.param](agent, tmp_path_factory.mktemp("shop"), cleanup)
        shop.create()
        yield shop
        agent.request("DELETE", f"/v1/stacks/{shop.stack}?force=1")


def list_rows(*, are_risky: bool) -> Iterator[object]:
    for name, change in CHANGES.items():
        if bool(change.endangered_volumes) == are_risky:
            tier = pytest.mark.cluster if name in REPRESENTATIVES else pytest.mark.full
            yield pytest.param(change, id=name, marks=tier)


def apply(change: Change, compose: Compose) -> Compose:
    changed = deepcopy(compose)
    change.edit(changed)
    assert changed != compose
    return changed


@pytest.mark.parametrize("change", list(list_rows(are_risky=True)))
def test_risky_change_is_held_and_touches_nothing(shop: Shop, change: Change) -> None:
    before = shop.describe_production()
    if change.needs_project_files and isinstance(shop, DashboardShop):
        with pytest.raises(ApiFailure, match="was not sent: use 'swarmlet deploy'"):
            shop.deploy(apply(change, shop.compose), expects_hold=True)
        assert shop.describe_production() == before
        return

    deployment = shop.deploy(apply(change, shop.compose), expects_hold=True)

    assert "held" in [entry["status"] for entry in deployment["timeline"]], deployment
    risk_ids = sorted(risk["id"] for risk in deployment["risks"])
    assert len(risk_ids) == len(change.endangered_volumes), risk_ids
    for risk_id, pattern in zip(risk_ids, change.endangered_volumes, strict=True):
        assert fnmatch(risk_id, f"detaches-data:{pattern}")
    assert not deployment["activated_at"]
    assert shop.describe_production() == before
    shop.agent.request("POST", f"/v1/stacks/{shop.stack}/deployments/{deployment['number']}/cancel")


@pytest.mark.parametrize("change", list(list_rows(are_risky=False)))
def test_harmless_change_is_deployed_without_a_question(shop: Shop, change: Change) -> None:
    compose = apply(change, shop.compose)

    deployment = shop.deploy(compose, expects_hold=False)

    assert (deployment["status"], deployment["risks"], deployment["is_current"]) == ("healthy", [], True), deployment
    shop.compose = compose


@pytest.mark.full
def test_approval_releases_the_held_deployment(shop: Shop) -> None:
    compose = apply(CHANGES["removed-service-with-data"], shop.compose)
    if isinstance(shop, TerminalShop):
        shop.write(compose)
        shop.send(expects_hold=True, answer="y")
    else:
        number = shop.deploy(compose, expects_hold=True)["number"]
        assert shop.run_cli("approve", shop.stack, str(number), f"--accept-risk=detaches-data:{shop.stack}_rows") == 0

    newest = shop.read_history()[0]
    assert (newest["status"], newest["is_current"]) == ("healthy", True)
    assert f"{shop.stack}.postgres" not in shop.describe_production()
    assert f"{shop.stack}_rows" in shop.describe_production()


@pytest.mark.full
def test_removed_stack_is_held_if_it_returns_with_another_volume(agent: Agent, tmp_path: Path) -> None:
    def describe(volume: str) -> Compose:
        return {"services": {"app": {**IDLE, "volumes": [f"{volume}:/data"]}}, "volumes": {volume: {}}}

    class ReturningShop(Shop):
        stack = "returning"

    shop = ReturningShop(agent, tmp_path, ExitStack())
    shop.compose = describe("data")
    shop.create()
    assert shop.run_cli("rm", shop.stack, "--yes", "--force") == 0

    shop.write(describe("fresh"))
    shop.send(expects_hold=True)

    assert [risk["id"] for risk in shop.read_history()[0]["risks"]] == ["detaches-data:returning_data"]
    assert shop.stack not in [stack["name"] for stack in shop.get("stacks")["items"]]
    assert shop.deploy(describe("data"), expects_hold=False)["status"] == "healthy"
