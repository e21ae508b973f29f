"""What commands show on a real terminal, against a real agent with the process runtime."""

import re
import shlex
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

import pytest
from rich.cells import cell_len

from lab.cluster import SWARMLET, Agent, cluster
from lab.terminal import LabTerminal, at_a_terminal, client_environment
from tests.cli.test_tree import ONLY_READ, having

COLUMNS = 100
CONTROL_CODE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
CURSOR_UP = "\x1b[1A"
COMPOSE = """
name: shop
services:
  web:
    image: swarmlet-demo:latest
    command: [web]
    ports: ["127.0.0.1:8080:8080"]
    x-swarmlet: {ingress: {host: shop.example.org, port: 8080}}
  report:
    image: swarmlet-demo:latest
    entrypoint: [echo, done]
    deploy: {mode: replicated-job}
"""
SPARE_SERVICE = "services: {spare: {image: 'swarmlet-demo:latest', command: [web], ports: ['127.0.0.1:8081:8080']}}"
"""Its port is a new address, so its deploy lists all the stack's addresses."""
LISTINGS = having("--watch")
WITHOUT_ARGUMENTS = (
    "plan, ps, status, diagnose, ls, config, service ls, task crashes, job ls, image ls, "
    "image logins, image scan, image db inspect, volume ls, backup ls, backup repository ls, secret ls, "
    "machine ls, machine pool ls, network ls, network ports, network ingress ls, network cert ls, "
    "alert ls, alert receiver ls, alert silence ls, cluster voters, cluster metrics, "
    "cluster join-token ls, cluster ca status, cluster settings ls, context ls, auth whoami, "
    "auth ls, auth roots, auth audit, policy inspect, policy check, agent example-config"
)
ARGUMENTS = dict.fromkeys(WITHOUT_ARGUMENTS.split(", "), "") | {
    "network cert authority": "--domain internal",
    "logs": "shop.report",
    "events": "shop",
    "top": "--sort cpu",
    "doctor": "cluster",
    "inspect": "shop",
    "history": "shop",
    "preview ls": "",
    "git status": "later",
    "env ls": "--stack shop",
    "kubernetes export": "shop",
    "template search": f"--from {Path(__file__).parents[1]}/system/applications/templates",
    "explain": "shop.web",
    "task output": "{report}",
    "job inspect": "shop.report",
    "job logs": "shop.report",
    "volume inspect": "shop_data",
    "secret inspect": "password",
    "secret reveal": "password",
    "machine inspect": "{node}",
    "cluster backup verify": "backup",
    "agent check-config": "node.toml",
}
VARIANTS = [
    ("config", "--quiet"),
    ("history", "shop --diff"),
    ("history", "shop --source"),
    ("git status", "--all-stacks"),
    ("inspect", "shop.web"),
    ("inspect", "{task}"),
    ("explain", "{task}"),
    ("secret ls", "--config"),
    ("secret inspect", "--config settings"),
    ("secret reveal", "--config settings"),
]
"""Arguments with which a command shows something else."""
MISSING_OBJECTS = {
    "auth oidc inspect": "",
    "image inspect": "none:1",
    "image sbom": "none:1",
    "backup repository password": "none",
    "machine pool inspect": "none",
}
"""Commands whose objects need Podman, a registry, a backup program or a provider. Only their error is seen here."""


class Shop(NamedTuple):
    agent: Agent
    folder: Path
    names: dict[str, str]

    def open_terminal(self, command: str) -> AbstractContextManager[LabTerminal]:
        environment = client_environment(self.agent) | {"TERM": "xterm", "XDG_CONFIG_HOME": str(self.folder)}
        for name in ("COLUMNS", "LINES", "NO_COLOR"):
            environment.pop(name, None)
        arguments = shlex.split(command.format(**self.names))
        return at_a_terminal(["env", "--chdir", self.folder, SWARMLET, *arguments], environment)

    def show(self, command: str) -> tuple[str, int]:
        with self.open_terminal(command) as terminal:
            return terminal.read_to_end(), terminal.process.returncode


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("shop")
    (folder / "compose.yaml").write_text(COMPOSE)
    (folder / "spare.yaml").write_text(SPARE_SERVICE)
    (folder / "node.toml").write_text(
        'name = "node1"\naddress = "127.0.0.1"\nbootstrap = true\nruntime.kind = "process"'
    )
    with cluster(1, "process") as lab:
        lab.start()
        agent = lab.agents[0]
        lab.deploy("shop", COMPOSE)
        lab.wait_converged("shop", 60)
        names = {"task": lab.tasks("shop.web")[0]["id"], "node": agent.name}
        names["report"] = lab.tasks("shop.report", everything=True)[0]["id"]
        agent.add_backup_recipient()
        shop = Shop(agent, folder, names)
        for command in (
            "secret create password --file spare.yaml --stack shop",
            "secret create --config settings --file spare.yaml --stack shop",
            "volume create shop_data --stack shop",
            "env set --stack shop --generate KEY",
            "git connect later http://127.0.0.1:1/later.git --force",
            "git pause later",
            "cluster backup save backup",
            f"context create lab unix://{agent.socket}",
        ):
            screen, status = shop.show(command)
            assert status == 0, screen
        yield shop


def check_screen(screen: str) -> list[str]:
    """Assert that a screen has no escaped control code and no traceback, and return its lines as they are seen."""
    assert "\\x1b" not in screen and "Traceback" not in screen, screen
    return CONTROL_CODE.sub("", screen).splitlines()


def test_every_listing_and_reading_command_is_covered() -> None:
    assert ARGUMENTS.keys() | MISSING_OBJECTS.keys() == LISTINGS | ONLY_READ


@pytest.mark.cluster
@pytest.mark.parametrize(("command", "arguments"), [*ARGUMENTS.items(), *VARIANTS])
def test_output_is_readable(shop: Shop, command: str, arguments: str) -> None:
    with shop.open_terminal(f"{command} {arguments}") as terminal:
        screen = terminal.read_to_end()
        assert terminal.process.returncode == 0, screen

    lines = check_screen(screen)
    assert lines
    if command in LISTINGS:  # the terminal may wrap a sentence or JSON, but not a row
        assert [line for line in lines if cell_len(line) > COLUMNS and "  " in line.strip()] == []


@pytest.mark.cluster
@pytest.mark.parametrize("command", MISSING_OBJECTS)
def test_error_is_one_line(shop: Shop, command: str) -> None:
    screen, status = shop.show(f"{command} {MISSING_OBJECTS[command]}")

    assert (status, [line.partition(":")[0] for line in check_screen(screen)]) == (1, ["swarmlet"]), screen


@pytest.mark.cluster
def test_deploy_updates_rows_in_place_and_asks_before_it_removes_a_service(shop: Shop) -> None:
    def deployed() -> set[str]:
        return {service["name"] for service in shop.agent.get("/v1/stacks/shop")["services"]}

    screen, status = shop.show("deploy -f compose.yaml -f spare.yaml")
    last_frame = check_screen(screen.rpartition(CURSOR_UP)[2])
    assert status == 0 and CURSOR_UP in screen, screen
    assert [line.split() for line in last_frame[:3]] == [
        ["✔", "report", "1/1", "succeeded"], ["✔", "spare", "1/1", "healthy"], ["✔", "web", "1/1", "healthy"]
    ]  # fmt: skip
    url, port, records, certificate = last_frame[-4:]
    assert url.startswith("  web: https://shop.example.org")
    assert port == "  web: port 127.0.0.1:8080->8080, only from the nodes themselves"
    assert "DNS records" in records and "the cluster's own CA" in certificate

    with shop.open_terminal("deploy") as terminal:
        terminal.expect(r"(?s)removes-services:spare.*\[y/N\]")
        terminal.type("y\n")
        screen = terminal.read_to_end()
        assert terminal.process.returncode == 0 and "removed: shop.spare" in screen, screen
    assert deployed() == {"web", "report"}
