"""One table of risky and harmless changes gets the same decisions from every client that can deploy.

Each client has one stack. A risky change leaves it untouched, and a harmless one stays. The rows are independent.
"""

import asyncio
import io
import json
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, redirect_stderr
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

pytestmark = [pytest.mark.timeout(900), pytest.mark.parts(20)]
FAILURE_STATUS, HELD_STATUS = 1, 3
REHEARSED_WITHIN_S = 600.0
Compose = dict[str, Any]

MYSQL_COMMAND = "sh -c 'sleep 3600 || mysqld --datadir={}'"
OPEN_ROUTE = {"host": "portal.STACK.test", "port": 80}
GUARDED_ROUTE = OPEN_ROUTE | {"basic_auth": {"ann": "$$2y$$05$$" + "a" * 53}}
BASE: Compose = {
    "services": {
        "app": {**IDLE, "volumes": ["data:/data", "cache:/cache", "./uploads:/uploads", "/srv/STACK/old:/host"]},
        "postgres": {
            **IDLE,
            "environment": {"PGDATA": "/rows/one", "POSTGRES_USER": "shop", "POSTGRES_PASSWORD": "first"},
            "volumes": ["rows:/rows"],
        },
        "mysql": {
            **IDLE,
            "command": MYSQL_COMMAND.format("/tables/one"),
            "environment": {"MYSQL_ROOT_PASSWORD": "first", "MYSQL_PASSWORD_FILE": "/password"},
            "configs": ["password"],
            "volumes": ["tables:/tables"],
        },
        "queue": {**IDLE, "environment": {"MONGO_INITDB_ROOT_PASSWORD": "first"}, "volumes": ["/spool"]},
        "search": {**IDLE, "volumes": ["index:/index"]},
        "reader": {**IDLE, "volumes": ["data:/data:ro"]},
        "web": {**IDLE, "configs": ["key"]},
        "spare": IDLE,
        "portal": {**IDLE, "scale": 0, "x-swarmlet": {"ingress": GUARDED_ROUTE}},
    },
    "volumes": {"data": {}, "cache": {}, "rows": {}, "tables": {}, "index": {}, "fresh": {}, "extra": {}},
    "configs": {"password": {"content": "first"}, "key": {"content": "first"}},
}
"""`STACK` stands for the stack's name. No service mounts `fresh` or `extra`."""


Edit = Callable[[Compose], object]
Past = Callable[["Shop"], AbstractContextManager[object]]


class Change(NamedTuple):
    edit: Edit
    risks: tuple[str, ...] = ()
    """A pattern for the id of each risk, in the order of the ids."""
    needs_project_files: bool = False
    """The dashboard has only the Compose file, and so cannot make this change at all."""
    past: Past = lambda _shop: nullcontext()
    """What has happened before the changed file is deployed. It cleans up after itself."""
    harmless_for: tuple[str, ...] = ()
    """The clients for which the same step loses nothing, and which therefore deploy it."""


def set_keys(service: str, **keys: object) -> Edit:
    def edit(compose: Compose) -> None:
        compose["services"][service] = {**compose["services"].get(service, IDLE), **keys}

    return edit


def set_variables(service: str, **variables: str | None) -> Edit:
    """Return an edit that sets some variables, and removes those that are None."""

    def edit(compose: Compose) -> None:
        environment = compose["services"][service].get("environment", {}) | variables
        compose["services"][service]["environment"] = {name: value for name, value in environment.items() if value}

    return edit


def set_route(route: Compose) -> Edit:
    return set_keys("portal", **{"x-swarmlet": {"ingress": route}})


def set_config(name: str, content: str) -> Edit:
    return lambda compose: compose["configs"].update({name: {"content": content}})


def combine(*edits: Edit) -> Edit:
    return lambda compose: [edit(compose) for edit in edits]


def remount(*, remove: tuple[str, ...] = (), add: tuple[str, ...] = ()) -> Edit:
    def edit(compose: Compose) -> None:
        mounts = compose["services"]["app"]["volumes"]
        for mount in remove:
            mounts.remove(mount)
        mounts.extend(add)

    return edit


def replace_mount(old: str, new: str) -> Edit:
    return remount(remove=(old,), add=(new,))


def remove_service(name: str) -> Edit:
    return lambda compose: compose["services"].pop(name)


def rename_service(old: str, new: str) -> Edit:
    return lambda compose: compose["services"].update({new: compose["services"].pop(old)})


def rehearsed(edit: Edit) -> Past:
    @contextmanager
    def rehearse(shop: "Shop") -> Iterator[None]:
        volume_id = shop.get(f"volumes/{shop.stack}_data")["id"]
        (volumes_directory(shop.agent) / volume_id / "data" / "rows").write_text("Ada and Grace")
        number = shop.send_edit(apply(edit, shop.compose), rehearsal="only")
        report = shop.wait_for(number, within_s=REHEARSED_WITHIN_S)["rehearsal"]
        assert report["findings"], json.dumps(report)
        yield

    return rehearse


def undone(edit: Edit) -> Past:
    @contextmanager
    def deploy_and_restore(shop: "Shop") -> Iterator[None]:
        number = shop.deploy(apply(edit, shop.compose), expects_hold=False)["number"]
        assert shop.run_cli("restore", shop.stack, "--before", str(number), "--yes") == 0
        yield

    return deploy_and_restore


def edited(edit: Edit) -> Past:
    @contextmanager
    def edit_in_cluster(shop: "Shop") -> Iterator[None]:
        shop.wait_for(shop.send_edit(apply(edit, shop.compose)))
        yield
        shop.wait_for(shop.send_edit(shop.compose))

    return edit_in_cluster


def rotated(content: str, *, is_undone: bool = True) -> Past:
    @contextmanager
    def rotate(shop: "Shop") -> Iterator[None]:
        shop.rotate_key(content)
        yield
        if is_undone:
            shop.rotate_key(shop.compose["configs"]["key"]["content"])

    return rotate


@contextmanager
def held_for_colleague(shop: "Shop") -> Iterator[None]:
    grant = {"name": f"colleague-{len(shop.read_history())}-{shop.stack}", "role": "deployer", "stacks": [shop.stack]}
    token = shop.agent.request("POST", "/v1/access/tokens", grant)["credential"]
    shop.write(apply(RENAME_VOLUME, shop.compose))
    assert shop.run_cli("deploy", shop.stack, token=token) == HELD_STATUS
    number = shop.read_history()[0]["number"]
    yield
    assert shop.get(f"stacks/{shop.stack}/deployments/{number}")["status"] == "held"
    shop.cancel(number)


@contextmanager
def held_for_self(shop: "Shop") -> Iterator[None]:
    number = shop.deploy(apply(RENAME_VOLUME, shop.compose), expects_hold=True)["number"]
    yield
    assert shop.wait_for(number)["status"] in ("superseded", "cancelled")  # at a terminal, "no" cancels it


@contextmanager
def upload_deleted(shop: "Shop") -> Iterator[None]:
    photo = shop.directory / "uploads" / "photo"
    content = photo.read_text()
    photo.unlink()
    yield
    photo.write_text(content)


@contextmanager
def deployed_from_namesake(shop: "Shop") -> Iterator[None]:
    """Give the stack to a project in another directory, whose portal has another host."""
    approvals = [f"--accept-risk={kind}:{shop.stack}" for kind in ("other-project", "replaces-edit")]
    own_directory = shop.directory
    shop.directory = shutil.copytree(own_directory, shop.root / "namesake", ignore=shutil.ignore_patterns(".git"))
    shop.write(apply(set_route(GUARDED_ROUTE | {"host": "other.STACK.test"}), shop.compose))
    status = shop.run_cli("deploy", shop.stack, *approvals)
    shop.directory = own_directory
    assert status == 0
    yield
    shop.write(shop.compose)
    assert shop.run_cli("deploy", shop.stack, *approvals) == 0


@contextmanager
def backed_up_and_removed(shop: "Shop") -> Iterator[None]:
    volume = f"{shop.stack}_archive"
    (host_of(shop.agent).srv / "usb").mkdir(exist_ok=True)
    assert shop.run_cli("backup", "repository", "set", "usb", "/srv/usb") == 0
    assert shop.deploy(apply(ADD_ARCHIVE, shop.compose), expects_hold=False)["status"] == "healthy"
    shop.write(shop.compose)
    approvals = [f"--accept-risk=detaches-data:{volume}", f"--accept-risk=replaces-edit:{shop.stack}"]
    assert shop.run_cli("deploy", shop.stack, *approvals) == 0
    backup = ("backup", "run", "--volume", volume, "--repository", "usb")
    eventually("the volume is backed up after its task has gone", lambda: shop.run_cli(*backup) == 0, 20)
    assert shop.run_cli("volume", "rm", volume, "--yes", "--force") == 0
    eventually("the volume is gone", lambda: volume not in shop.describe_production(), WITHIN_S)
    yield


def detaches(*volumes: str) -> tuple[str, ...]:
    return tuple(f"detaches-data:{pattern}" for pattern in volumes)


def changes_password(*services: str) -> tuple[str, ...]:
    return tuple(f"changes-password:{name}" for name in services)


DATA, UPLOADS, HOST_PATH, SPOOL = detaches("*_data"), detaches("*uploads*"), detaches("*old*"), detaches("*spool*")
RENAME_VOLUME = replace_mount("data:/data", "fresh:/data")
DELETE_ROWS = set_keys("app", command=["sh", "-c", "rm -f /data/rows; exec sleep 3600"])
TRAEFIK_LABELS = ["traefik.enable=true", "traefik.http.routers.STACK.rule=Host(`STACK.test`)"]
NEXT_VERSION = set_variables("web", VERSION="next")
ADD_ARCHIVE = combine(
    set_keys("archivist", command=["sh", "-c", "date >/archive/log; exec sleep 3600"], volumes=["archive:/archive"]),
    lambda compose: compose["volumes"].update(archive={}),
)
CHANGES = {
    # Risky.
    "renamed-volume": Change(RENAME_VOLUME, DATA),
    "changed-mount-path": Change(replace_mount("data:/data", "data:/var/data"), DATA),
    "removed-mount": Change(remount(remove=("data:/data",)), DATA),
    "volume-to-host-path": Change(replace_mount("data:/data", "/srv/STACK/new:/data"), DATA),
    "host-path-to-volume": Change(replace_mount("/srv/STACK/old:/host", "fresh:/host"), HOST_PATH),
    "changed-host-path": Change(replace_mount("/srv/STACK/old:/host", "/srv/STACK/new:/host"), HOST_PATH),
    "named-to-anonymous": Change(replace_mount("data:/data", "/data"), DATA),
    "anonymous-to-named": Change(set_keys("queue", volumes=["fresh:/spool"]), SPOOL),
    "renamed-service-with-anonymous-volume": Change(rename_service("queue", "broker"), SPOOL),
    "removed-service-with-data": Change(remove_service("postgres"), detaches("*_rows")),
    "nested-new-volume": Change(remount(add=("fresh:/data/pictures",)), DATA),
    "swapped-volumes": Change(
        remount(remove=("data:/data", "cache:/cache"), add=("data:/cache", "cache:/data")),
        detaches("*_cache", "*_data"),
    ),
    "read-only-relative-directory": Change(
        replace_mount("./uploads:/uploads", "./uploads:/uploads:ro"), UPLOADS, needs_project_files=True
    ),
    "renamed-relative-directory": Change(
        replace_mount("./uploads:/uploads", "./media:/uploads"), UPLOADS, needs_project_files=True
    ),
    "relative-directory-to-volume": Change(replace_mount("./uploads:/uploads", "fresh:/uploads"), UPLOADS),
    "changed-volume-name": Change(
        lambda compose: compose["volumes"].update(cache={"name": "STACK_other"}), detaches("*_cache")
    ),
    "changed-pgdata": Change(set_variables("postgres", PGDATA="/rows/two"), detaches("*_rows")),
    "changed-datadir": Change(set_keys("mysql", command=MYSQL_COMMAND.format("/tables/two")), detaches("*_tables")),
    "removed-stateless-service": Change(remove_service("spare"), ("removes-services:spare",)),
    "removed-reader": Change(remove_service("reader"), ("removes-services:reader",)),
    "service-behind-a-profile": Change(set_keys("spare", profiles=["debug"]), ("removes-services:spare",)),
    "route-from-labels": Change(set_keys("web", expose=[80], labels=TRAEFIK_LABELS), ("opens-access:*",)),
    "postgres-password": Change(set_variables("postgres", POSTGRES_PASSWORD="second"), changes_password("postgres")),
    "postgres-user": Change(set_variables("postgres", POSTGRES_USER="other"), changes_password("postgres")),
    "mysql-root-password": Change(set_variables("mysql", MYSQL_ROOT_PASSWORD="second"), changes_password("mysql")),
    "mariadb-root-password": Change(set_variables("mysql", MARIADB_ROOT_PASSWORD="second"), changes_password("mysql")),
    "password-file": Change(set_config("password", "second"), changes_password("mysql")),
    "mongodb-password": Change(set_variables("queue", MONGO_INITDB_ROOT_PASSWORD="second"), changes_password("queue")),
    "added-bitnami-password": Change(
        set_variables("postgres", POSTGRESQL_POSTGRES_PASSWORD="second"), changes_password("postgres")
    ),
    "password-of-a-renamed-service": Change(
        combine(set_variables("postgres", POSTGRES_PASSWORD="second"), rename_service("postgres", "rows")),
        changes_password("rows"),
    ),
    "password-and-volume": Change(
        combine(set_variables("mysql", MYSQL_ROOT_PASSWORD="2"), RENAME_VOLUME), changes_password("mysql") + DATA
    ),
    "rehearsed-release": Change(
        combine(DELETE_ROWS, set_keys("web", scale=3)), ("loses-data:*",), past=rehearsed(DELETE_ROWS)
    ),
    "undone-release": Change(
        set_variables("app", MIGRATE="2"), ("repeats-undone:*",), past=undone(set_variables("app", MIGRATE="2"))
    ),
    "undone-release-with-other-changes": Change(
        combine(set_variables("app", MIGRATE="3"), NEXT_VERSION),
        ("repeats-undone:*",),
        past=undone(set_variables("app", MIGRATE="3")),
    ),
    "replaced-edit": Change(NEXT_VERSION, ("replaces-edit:*",), past=edited(set_variables("web", ALLOW="office"))),
    "replaced-edit-of-replicas": Change(NEXT_VERSION, ("replaces-edit:*",), past=edited(set_keys("web", scale=4))),
    "rotated-value": Change(NEXT_VERSION, ("reverts-secret:key*",), past=rotated("rotated")),
    "deployment-of-a-colleague": Change(NEXT_VERSION, ("supersedes:*",), past=held_for_colleague),
    "route-without-its-login": Change(set_route(OPEN_ROUTE), ("opens-access:*.portal",)),
    "port-past-a-login": Change(set_keys("portal", ports=["80"]), ("opens-access:*.portal",)),
    # The dashboard keeps the files that were sent last, and Git has each file that a commit lacks.
    "deleted-upload": Change(
        set_variables("web", TIDY="1"),
        ("deletes-files:*uploads*",),
        past=upload_deleted,
        harmless_for=("dashboard", "git"),
    ),
    "namesake-of-a-removed-volume": Change(
        combine(ADD_ARCHIVE, NEXT_VERSION), ("starts-empty:*_archive",), past=backed_up_and_removed
    ),
    # An edit in the dashboard belongs to whichever project was deployed last.
    "namesake-project": Change(
        set_variables("web", OWNER="first"),
        ("other-project:*",),
        past=deployed_from_namesake,
        harmless_for=("dashboard",),
    ),
    # Harmless.
    "environment": Change(set_variables("app", LOG_LEVEL="debug")),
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
    "renamed-stateless-service": Change(rename_service("spare", "standby")),
    "renamed-reader": Change(rename_service("reader", "viewer")),
    "renamed-service-with-named-volume": Change(rename_service("search", "finder")),
    "loopback-port-beside-a-login": Change(set_keys("portal", ports=["127.0.0.1::80"])),
    "added-dependency": Change(set_keys("web", depends_on=["mysql"])),
    "variable-of-a-database": Change(set_variables("postgres", TZ="UTC")),
    "same-password-under-another-name": Change(
        set_variables("mysql", MYSQL_ROOT_PASSWORD=None, MARIADB_ROOT_PASSWORD="first")
    ),
    "same-password-from-a-file": Change(
        combine(
            set_variables("postgres", POSTGRES_PASSWORD=None, POSTGRES_PASSWORD_FILE="/password"),
            set_keys("postgres", configs=["password"]),
        )
    ),
    "password-of-a-stateless-client": Change(set_variables("web", POSTGRES_PASSWORD="second")),
    "password-of-a-client-with-data": Change(set_variables("app", MYSQL_PASSWORD="second", MYSQL_HOST="mysql")),
    "added-database": Change(set_keys("second", environment={"POSTGRES_PASSWORD": "second"}, volumes=["/rows"])),
    "changed-config": Change(set_config("key", "second")),
    "files-with-the-rotated-value": Change(
        combine(set_config("key", "third"), set_variables("web", KEY="third")), past=rotated("third", is_undone=False)
    ),
    "fix-of-an-undone-release": Change(
        set_variables("app", MIGRATE="fixed"), past=undone(set_variables("app", MIGRATE="broken"))
    ),
    "fix-of-an-own-held-deployment": Change(set_variables("web", FIX="1"), past=held_for_self),
    "files-with-the-edit": Change(set_variables("web", EDIT="1", OWN="1"), past=edited(set_variables("web", EDIT="1"))),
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
        (self.directory / "uploads" / "photo").write_text("Ada")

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

    def wait_for(self, number: int, status: str = "", within_s: float = WITHIN_S) -> dict[str, Any]:
        """Return a deployment once it has ended, or has this status."""

        def find() -> dict[str, Any]:
            deployment: dict[str, Any] = self.get(f"stacks/{self.stack}/deployments/{number}")
            if not deployment["ended_at"] and deployment["status"] != status:
                raise NotYet(deployment)
            return deployment

        decided = dict(eventually(f"deployment {number} is decided", find, within_s, 0.1))
        # pytest shows this only for a test that fails.
        for line in self.get(f"stacks/{self.stack}/deployments/{number}/log")["lines"]:
            sys.stderr.write(f"{line['text']}\n")
        return decided

    def send_edit(self, compose: Compose, **options: object) -> int:
        """Deploy a Compose file as an edit in the cluster, and return the deployment's number."""
        source = self.get(f"stacks/{self.stack}/source")
        text = json.dumps(compose).replace("STACK", self.stack)
        request = {"edits": source["version"], "filename": source["compose_files"][0], "compose": text, **options}
        return int(self.agent.request("PUT", f"/v1/stacks/{self.stack}", request)["deployment"])

    def rotate_key(self, content: str) -> None:
        (name,) = (item["name"] for item in self.get("configs")["items"] if fnmatch(item["name"], f"{self.stack}:key*"))
        (self.root / "key").write_text(content)
        assert self.run_cli("secret", "rotate", "--config", name, "--file", str(self.root / "key")) == 0

    def cancel(self, number: int) -> None:
        self.agent.request("POST", f"/v1/stacks/{self.stack}/deployments/{number}/cancel")

    def get(self, path: str) -> Any:
        return self.agent.get(f"/v1/{path}")

    def on_host_network(self) -> AbstractContextManager[None]:
        assert self.agent.process is not None
        return within(f"/proc/{self.agent.process.pid}/ns/net")

    def read_history(self) -> list[dict[str, Any]]:
        return list(self.get(f"stacks/{self.stack}/deployments")["items"])

    def run_cli(self, *arguments: str, token: str = "") -> object:
        """Run a command in this process, which spares its imports, and return its exit status."""
        errors = io.StringIO()  # which is no terminal, even if pytest captures nothing
        with pytest.MonkeyPatch.context() as patch, redirect_stderr(errors), pytest.raises(SystemExit) as end:
            patch.setenv("SWARMLET_ADDR", f"unix://{self.agent.socket}")
            if token:
                patch.setenv("SWARMLET_TOKEN", token)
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
                terminal.expect(r"needs approval(?s:.*)Accept th.*\[y/N\]", WITHIN_S)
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
        reports_hold = "is held, and has changed nothing" in str(result.content)  # not a hold that it replaces
        assert bool(result.is_error) == reports_hold == expects_hold, result.content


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
        if self.get(f"stacks/{self.stack}/git")["state"] == "paused":  # by a restore
            self.agent.request("POST", f"/v1/stacks/{self.stack}/git/resume")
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
        if bool(change.risks) == are_risky:
            tier = pytest.mark.cluster if name in REPRESENTATIVES else pytest.mark.full
            yield pytest.param(change, id=name, marks=tier)


def apply(edit: Edit, compose: Compose) -> Compose:
    changed = deepcopy(compose)
    edit(changed)
    assert changed != compose
    return changed


@pytest.mark.parametrize("change", list(list_rows(are_risky=True)))
def test_risky_change_is_held_and_touches_nothing(shop: Shop, change: Change) -> None:
    compose = apply(change.edit, shop.compose)
    with change.past(shop):
        before = shop.describe_production()
        if isinstance(shop, DashboardShop) and change.risks == ("replaces-edit:*",):
            # The editor starts from the edited file, so its user undoes that edit knowingly.
            assert shop.deploy(compose, expects_hold=False)["status"] == "healthy"
            return
        if shop.stack in change.harmless_for:
            assert shop.deploy(compose, expects_hold=False)["status"] == "healthy"
            shop.compose = compose
            return
        if isinstance(shop, DashboardShop) and change.needs_project_files:
            with pytest.raises(ApiFailure, match="was not sent: use 'swarmlet deploy'"):
                shop.deploy(compose, expects_hold=True)
            assert shop.describe_production() == before
            return

        deployment = shop.deploy(compose, expects_hold=True)

        assert "held" in [entry["status"] for entry in deployment["timeline"]], deployment
        assert not deployment["activated_at"]
        assert shop.describe_production() == before
        shop.cancel(deployment["number"])
    risk_ids = sorted(risk["id"] for risk in deployment["risks"])
    assert len(risk_ids) == len(change.risks) and all(map(fnmatch, risk_ids, change.risks)), risk_ids


@pytest.mark.parametrize("change", list(list_rows(are_risky=False)))
def test_harmless_change_is_deployed_without_a_question(shop: Shop, change: Change) -> None:
    compose = apply(change.edit, shop.compose)

    with change.past(shop):
        deployment = shop.deploy(compose, expects_hold=False)
        shop.compose = compose

    assert (deployment["status"], deployment["risks"], deployment["is_current"]) == ("healthy", [], True), deployment


@pytest.mark.full
def test_approval_releases_the_held_deployment(shop: Shop) -> None:
    compose = apply(CHANGES["removed-service-with-data"].edit, shop.compose)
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
