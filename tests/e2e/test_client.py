"""A real agent: the client's example from the docs, every listing in every format, and dry runs."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from lab.cluster import cluster, eventually
from swarmlet.main import cli as main
from tests.cli.cli_builders import all_commands

TOUR = Path(__file__).parents[2] / "docs/examples/client/tour.py"
COUNTER = "services:\n  counter: {image: swarmlet-demo:latest, command: [counter]}\n"
SHOP = """
services:
  web: {image: swarmlet-demo:latest, command: [counter], secrets: [db]}
  once: {image: swarmlet-demo:latest, command: [counter], deploy: {mode: replicated-job}}
secrets:
  db: {external: true}
"""


def typed(address: str, arguments: str, given: str = "value") -> str:
    done = CliRunner().invoke(main.app, arguments, input=given, env={"SWARMLET_ADDR": address})
    assert done.exit_code == 0, (arguments, done.exception, done.output)
    return done.stdout


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with cluster(1, "process") as lab:
        lab.start()
        found = f"unix://{lab.agents[0].socket}"
        for arguments in (
            "secret create db --stack *",
            "secret create --config c --stack *",
            "auth token t --role viewer",
        ):
            typed(found, arguments)
        for stack in ("shop", "bank"):
            typed(found, f"deploy {stack} -f - --detach", SHOP)
        typed(found, "deploy front -f - --detach", COUNTER.replace("]}", "], ports: ['8080:8080']}"))
        eventually("the proxy runs", lambda: lab.agents[0].cli("network", "ports", check=False).returncode == 0, 60)
        yield found


def test_the_example_of_the_docs_runs(address: str, tmp_path: Path) -> None:
    (compose := tmp_path / "compose.yaml").write_text(COUNTER)

    env = os.environ | {"SWARMLET_ADDR": address}
    output = subprocess.check_output([sys.executable, "-W", "error", TOUR, compose], env=env, text=True, timeout=300)

    for expected in ("would create a task", "tour.counter: 2 of 2 ready", "tour.counter.2 on node1: ", "status 404"):
        assert expected in output
    assert "tour" not in typed(address, "ls -o name")


def test_every_listing_prints_in_every_format(address: str) -> None:
    listings = {
        name: "shop" if any(param.required for param in command.params) else ""
        for name, command in all_commands().items()
        if any("--watch" in param.opts for param in command.params)
    }
    del listings["auth oidc inspect"]  # this cluster has no provider
    del listings["template search"]  # it reads a catalogue, and not the cluster

    listings |= {"job inspect": "shop.once", "history": "shop", "env ls": "--stack shop"}

    for arguments in map(" ".join, listings.items()):
        assert typed(address, f"{arguments} -o wide")
        assert "  " not in typed(address, f"{arguments} -o name")
        as_json, as_yaml = typed(address, f"{arguments} -o json"), typed(address, f"{arguments} -o yaml")
        assert as_yaml.startswith("---") and type(yaml.safe_load(as_yaml)) is type(json.loads(as_json))


def test_a_filter_applies_to_the_rows_inside_a_view(address: str) -> None:
    view = json.loads(typed(address, "cluster voters --filter node=other -o json"))

    assert (view["automatic"], view["items"]) == (True, [])


def test_rotation_dry_run_shows_all_stacks_and_does_not_confirm_a_guessed_value(address: str) -> None:
    plan = json.loads(typed(address, "secret rotate db --dry-run -o json", "value"))

    assert plan["changes"] and {service["id"] for service in plan["services"]} >= {"shop.web", "bank.web"}


def test_new_token_is_printed_on_stdout_and_its_expiry_on_stderr(address: str) -> None:
    done = CliRunner().invoke(main.app, "auth token ada --role viewer", env={"SWARMLET_ADDR": address})

    assert done.stdout.startswith("swapi_") and len(done.stdout.split()) == 1
    assert done.stderr.split(" expires at ")[1].strip() in typed(address, "auth ls --filter name=ada")
