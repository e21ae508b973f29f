"""Time the everyday commands, routes and pages at the usual size and at ten times that: `scripts/bench sweep`.

One host grows in stacks and services. Its stack `shop` also grows in files, log lines, deployments and backups.
"""

import json
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from playwright.sync_api import Page

from benchmarks import many_stacks
from benchmarks.report import Row, finish
from benchmarks.three_hosts import options
from lab import image
from lab.cluster import Cluster, cluster, eventually
from lab.dashboard import expose_dashboard, launch_browser, log_in, open_page
from lab.volumes import Volume, volumes_directory

GROWTH = 10
"""No time may grow by more than the data does."""
PATIENCE_S = 900.0
FILES_PER_DIRECTORY = 100
COMMANDS = (
    *("status", "ls", "ps -A", "ps shop", "top shop", "inspect shop", "explain shop.web", "events", "events shop"),
    *("logs shop", "logs shop --tail 100", "logs shop --grep 777", "history shop", "history shop --source"),
    *("diagnose", "diagnose shop", "alert ls", "volume ls -A", "backup ls -A", "backup ls shop", "env ls --stack shop"),
    *("image ls", "machine ls", "service ls -A", "exec shop.web true", "rollback shop --dry-run"),
    *("restore shop --at now --dry-run", "rm shop --volumes --force --dry-run"),
)
ROUTES = (
    *("status", "stacks", "stacks/shop", "services", "tasks", "activity", "alerts", "volumes", "stack-backups"),
    *("stack-backups/shop", "deployments", "stacks/shop/deployments", "stacks/shop/timeline", "stacks/shop/logs"),
    *("diagnose", "diagnose?target=shop", "server-losses", "updates", "images", "nodes", "ingress"),
)
PAGES = (
    *("", "stacks", "nodes", "volumes", "events", "alerts", "stacks/shop/deployments", "stacks/shop/overview"),
    *("stacks/shop/data", "stacks/shop/logs", "stacks/shop/diagnosis"),
)
HAS_LOADED = "() => document.querySelector('h1') && !document.querySelector('[aria-busy=true]')"


class Size(NamedTuple):
    stacks: int
    files: int
    log_lines: int
    deployments: int
    backups: int


class Shop:
    """The stack that the commands are about."""

    def __init__(self, lab: Cluster) -> None:
        self._lab = lab
        self._agent = lab.agents[0]
        self._version = 0
        self._file = lab.workspace.path / "shop.yaml"
        self._size = Size(0, 0, 0, 0, 0)

    def grow(self, size: Size) -> None:
        """Bring the host and this stack to a size."""
        earlier = self._size
        self._size = size
        for _ in range(size.deployments - earlier.deployments):
            reply = self._lab.deploy("shop", self._write_next_version())
            path = f"/v1/stacks/shop/deployments/{reply['deployment']}"
            eventually("it is healthy", lambda path=path: self._agent.get(path)["status"] == "healthy", PATIENCE_S)

        data = volumes_directory(self._agent) / Volume(self._lab, "shop_files").inspect()["id"] / "data"
        for number in range(earlier.files, size.files):
            directory = data / str(number // FILES_PER_DIRECTORY)
            directory.mkdir(exist_ok=True)
            (directory / f"{number}.txt").write_text(f"upload {number}\n")
        for _ in range(size.backups - earlier.backups):
            self.back_up()
        many_stacks.deploy_stacks(self._lab, range(earlier.stacks, size.stacks))
        self._agent.cli(
            "exec", "shop.log", "sh", "-c", f"busybox seq {size.log_lines - earlier.log_lines} >/proc/1/fd/1"
        )

    def run_with_edit(self, command: str) -> None:
        self._write_next_version()
        self._agent.cli(command, "shop", "--file", str(self._file), timeout_s=PATIENCE_S)

    def back_up(self) -> None:
        self._agent.cli("backup", "run", "shop", timeout_s=PATIENCE_S)

    def _write_next_version(self) -> str:
        self._version += 1
        stack = many_stacks.build_stack(-1, self._version)
        stack["services"]["log"] = {"image": image.NAME, "pull_policy": "never", "command": ["sleep", "1000000"]}
        stack["volumes"]["files"] = {"x-swarmlet": {"backup": {"schedule": "@yearly", "keep": {"last": 100}}}}
        self._file.write_text(json.dumps(stack))
        return self._file.read_text()


def open_view(page: Page, url: str, path: str) -> None:
    """Load the dashboard anew, and wait until a page has all its data."""
    page.goto("about:blank")
    page.goto(f"{url}#/{path}")
    page.wait_for_function(HAS_LOADED)


def measure(lab: Cluster, shop: Shop, url: str, rounds: int) -> dict[str, list[float]]:
    """Return the durations of each piece of work, by its name."""
    agent = lab.agents[0]
    durations_s = {}

    def record(name: str, work: Callable[[], object]) -> None:
        samples_s = []
        for _ in range(rounds):
            began_at = time.monotonic()
            work()
            samples_s.append(time.monotonic() - began_at)
        durations_s[name] = samples_s
        print(f"{statistics.median(samples_s):8.3f} s  {name}", flush=True)

    for command in COMMANDS:
        record(f"swarmlet {command}", partial(agent.cli, *command.split()))
    for route in ROUTES:
        record(f"GET /v1/{route}", partial(agent.request, "GET", f"/v1/{route}", timeout_s=PATIENCE_S))
    with launch_browser() as browser, open_page(browser) as (page, _errors):
        log_in(page, url, lab.token)
        for path in PAGES:
            record(f"page /{path}", partial(open_view, page, url, path))
    record("swarmlet plan shop", partial(shop.run_with_edit, "plan"))
    record("swarmlet deploy shop", partial(shop.run_with_edit, "deploy"))
    record("swarmlet backup run shop", shop.back_up)
    return durations_s


def compare(name: str, usual_s: list[float], large_s: list[float]) -> Row:
    large = statistics.median(large_s)
    usual = statistics.median(usual_s)
    samples = [round(sample, 3) for sample in large_s]
    bar = f"≤ {GROWTH} ×"
    return Row(name, round(large, 3), "s", "the usual size", round(usual, 3), bar, large <= GROWTH * usual, samples)


def main() -> int:
    given = options("sweep", __doc__, rounds=3, stacks=5, files=1000, log_lines=10_000, deployments=10, backups=2)
    usual = Size(given.stacks, given.files, given.log_lines, max(2, given.deployments), given.backups)
    with cluster(1, "podman") as lab:
        (agent,) = lab.agents
        url = expose_dashboard(agent)
        agent.own_settings["proxy.drain_s"] = "0"
        lab.start()
        (repository := lab.workspace.path / "backups").mkdir()
        agent.cli("backup", "repository", "set", "default", str(repository))
        shop = Shop(lab)
        shop.grow(usual)
        usual_s = measure(lab, shop, url, given.rounds)
        shop.grow(Size(*(GROWTH * amount for amount in usual)))
        large_s = measure(lab, shop, url, given.rounds)
    return finish("sweep", [compare(name, usual_s[name], large_s[name]) for name in usual_s])


if __name__ == "__main__":
    sys.exit(main())
