"""Generated projects: swarmlet uses the values of `docker-compose config`, or warns, or refuses for a known reason.

Docker Compose resolves many cases in one run. Its output has no variables, merges or short syntax left, so parsing that
output gives the specs to expect. The environment and labels are also compared directly. Cases that Docker Compose
rejects are dropped. `SWARMLET_COMPOSE_CASES` sets the number of cases of each kind.
"""

import json
import os
import re
import subprocess
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from posixpath import normpath
from typing import Any

import pytest
import yaml

from lab import conda_tools
from swarmlet.compose import ParsedStack, check_stack
from swarmlet.compose.rendering import render_stack
from swarmlet.features.projects.commands.compose_files import find_default_compose_files, read_compose_files
from tests.compose.compose_generators import (
    DEPENDENCIES,
    FILES,
    KINDS,
    PROFILES,
    SHARED,
    SHARED_FILES,
    VARIABLES,
    Case,
    generate,
    project_files,
    project_inputs,
)

pytestmark = pytest.mark.full

CASES = int(os.environ.get("SWARMLET_COMPOSE_CASES", "100"))
CASES_PER_RUN = 25
DOCUMENTED_REFUSALS = re.compile(
    "is already published by|has no closing brace|is not a valid port number|follows the closing quote"
    "|is not set above|the variable U is empty or not set"  # Docker Compose silently inserts nothing
)
DROPPED_REPETITIONS = {("extends", "case27z"), ("extends", "case36z"), ("extends", "case64z")}
"""Cases in which a bug of Docker Compose drops an override because an earlier file or service has the same item."""


@pytest.fixture(scope="module")
def docker_compose() -> Path:
    if reason := conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    return conda_tools.install("docker-compose")


def write_files(folder: Path, files: dict[str, str]) -> None:
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(text.encode())


def run_config(program: Path, folder: Path, options: Sequence[str], variables: dict[str, str]) -> tuple[str, str]:
    """Return the resolved project as JSON, or "" if it is rejected, and the last line of the errors."""
    command = [program, *options, "config", "--format", "json"]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, timeout=60, check=False)
    messages = [line for line in done.stderr.decode().splitlines() if "level=warning" not in line]
    return "" if done.returncode else done.stdout.decode(), "\n".join(messages)


def resolve(program: Path, folder: Path, cases: list[Case]) -> dict[str, dict[str, Any]]:
    """Return the enabled services of each case that Docker Compose accepts."""
    if not cases:
        return {}
    write_files(folder, project_files(cases))
    options = [*(f"--file={file}" for file in FILES), *(f"--profile={profile}" for profile in PROFILES)]
    output, errors = run_config(program, folder, options, VARIABLES)
    if output:
        relative = output.replace(str(folder), ".").replace(str(folder.parent), "..")
        services = json.loads(relative)["services"]
        found = {case.name: {name: keys for name, keys in services.items() if case.name in name} for case in cases}
        # Some malformed env files give a variable without a name, which the Docker daemon rejects.
        return {name: services for name, services in found.items() if '{"": ' not in json.dumps(services)}
    others = [case for case in cases if case.name not in errors]
    if len(others) < len(cases) or len(cases) == 1:
        return resolve(program, folder, others if len(cases) > 1 else [])
    return resolve(program, folder, cases[::2]) | resolve(program, folder, cases[1::2])


def settings(parsed: ParsedStack) -> dict[str, Any]:
    """Return the specs and builds by dotted path, without what Docker Compose's output adds or reorders."""
    found: dict[str, Any] = {}
    for name, spec in parsed.services.items():
        values = spec.model_dump()
        template = values.pop("template")
        values |= template.pop("options") | template
        values["networks"] = values["networks"] or {"shop_default": ()}
        values["extra_hosts"] = sorted(values["extra_hosts"])
        if build := parsed.builds.get(name):
            args = {name: VARIABLES.get(name) if value is None else value for name, value in build.args.items()}
            values["build"] = normpath(build.context), build.target, {k: v for k, v in args.items() if v is not None}
        found |= {f"{name}.{key}": value for key, value in values.items()}
    return found


def compare(case: Case, theirs: dict[str, Any]) -> str:
    """Return `same`, `warned` or `refused`, or else a description of the difference."""
    ours = check_stack("shop", project_inputs(project_files([case])))
    if ours.errors:
        return "refused" if all(DOCUMENTED_REFUSALS.search(str(error)) for error in ours.errors) else str(ours.errors)
    theirs = {name: {key: keys[key] for key in keys if key != "label_file"} for name, keys in theirs.items()}
    text = SHARED + "services:\n" + DEPENDENCIES + "".join(f"  {n}: {json.dumps(keys)}\n" for n, keys in theirs.items())
    reference = check_stack("shop", project_inputs(SHARED_FILES | {FILES[0]: text}))
    found, expected = settings(ours), settings(reference)
    for name, service in theirs.items():
        for key in ("environment", "labels"):
            pairs = service.get(key, {}).items()
            expected[f"{name}.{key}"] = {k: value.replace("$$", "$") for k, value in pairs if value is not None}
    different = {
        key: (found.get(key), expected.get(key)) for key in found | expected if found.get(key) != expected.get(key)
    }
    if not different:
        return "same"
    is_warned = any("Docker Compose would" in warning.message for warning in ours.warnings)
    return "warned" if is_warned else f"(swarmlet, Docker Compose): {reference.errors or different}"


@pytest.mark.parametrize("kind", KINDS)
def test_values_are_those_of_docker_compose(kind: str, docker_compose: Path, tmp_path: Path) -> None:
    generated = (generate(kind, number) for number in range(CASES))
    cases = [case for case in generated if (kind, case.name) not in DROPPED_REPETITIONS]
    resolved: dict[str, dict[str, Any]] = {}
    for start in range(0, CASES, CASES_PER_RUN):
        resolved |= resolve(docker_compose, tmp_path / "shop", cases[start : start + CASES_PER_RUN])

    verdicts = [(compare(case, resolved[case.name]), case) for case in cases if case.name in resolved]

    counts = Counter(verdict for verdict, _ in verdicts)
    failures = [f"{verdict}\n  {case}" for verdict, case in verdicts if verdict not in ("same", "warned", "refused")]
    assert not failures, "\n".join(failures)
    assert counts["same"] >= CASES / 3, counts


SERVICES = """\
services:
  web: {image: app, environment: {A: "${A:-none}", B: "${B:-none}", NAME: $COMPOSE_PROJECT_NAME}}
  debug: {image: app, profiles: [debug]}
  test: {image: app, profiles: [test]}
"""
PROJECTS = [
    # (files besides compose.yaml, the shell's variables, --profile)
    ({".env": "A=dot\nB=$A\nCOMPOSE_PROFILES=debug, test\n"}, {"A": "shell"}, []),
    ({".env": "COMPOSE_PROFILES=debug\nCOMPOSE_PROJECT_NAME=other\n"}, {}, ["test"]),
    ({}, {"COMPOSE_PROFILES": "*"}, []),
    ({".env/bin/python": ""}, {}, []),
    ({".env": 'A="1\r\n2"\r\nB=3\r\n'}, {}, []),
    ({".env": "A=dot\n"}, {"COMPOSE_DISABLE_ENV_FILE": "true"}, []),
    ({".env": "A=dot\n", "x.env": "A=x\n", "y.env": "B=${A}y\n"}, {"COMPOSE_ENV_FILES": "x.env,y.env"}, []),
    ({".env": "COMPOSE_FILE=a/c.yaml\nA=outer\n", "a/.env": "A=inner\nB=inner\n", "a/c.yaml": SERVICES}, {}, []),
    ({"b.yaml": "name: b"}, {"COMPOSE_FILE": "compose.yaml,b.yaml", "COMPOSE_PATH_SEPARATOR": ","}, []),
    ({"compose.override.yaml": "include: [b.yaml]", "b.yaml": "name: b\nservices: {b: {image: b}}"}, {}, []),
]


@pytest.mark.parametrize(("files", "variables", "profiles"), PROJECTS)
def test_project_is_found_and_printed_like_docker_compose(
    files: dict[str, str],
    variables: dict[str, str],
    profiles: list[str],
    docker_compose: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_files(folder := tmp_path / "shop", {"compose.yaml": SERVICES} | files)
    monkeypatch.chdir(folder)
    output, errors = run_config(docker_compose, folder, [f"--profile={name}" for name in profiles], variables)
    assert output, errors

    project = read_compose_files(find_default_compose_files(variables), profiles, variables)
    printed = yaml.safe_load(render_stack(check_stack(*project), reveal=True))

    def summarize(document: dict[str, Any]) -> object:
        return document["name"], {name: keys.get("environment") for name, keys in document["services"].items()}

    assert summarize(printed) == summarize(json.loads(output))
