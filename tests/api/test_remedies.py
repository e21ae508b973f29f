"""Errors carry their remedy as data, so that the CLI names an option and a form never does."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from pydantic import BaseModel, ValidationError
from pydantic.json_schema import models_json_schema
from typer.main import get_command

import swarmlet
from swarmlet.api.queries import LossQuery
from swarmlet.api.schema import Problem
from swarmlet.cli.failures import print_error
from swarmlet.client.errors import ApiError
from swarmlet.client.remedies import OPTIONS
from swarmlet.errors import Remedy, SwarmletError
from swarmlet.features.access.schema.credentials import CredentialRequest
from swarmlet.features.git.core.failures import describe_git_failure
from swarmlet.main.cli import app
from swarmlet.main.features import load_routes
from swarmlet.model.validation_faults import PATTERNS, describe_validation_error
from tests.api.api_builders import a_single_node_agent, an_api

PACKAGE = Path(swarmlet.__file__).parent
FORM_SOURCES = (
    "api/problems.py",
    "features/access/routes",
    "features/backups/core",
    "features/backups/routes.py",
    "features/clones/requests.py",
    "features/deployments/routes",
    "features/deployments/undo",
    "features/alerts",
    "features/git",
    "features/policies",
    "features/secrets",
    "features/templates",
    "features/volumes/core/requests.py",
    "features/volumes/routes",
    "model/losses.py",
    "model/alerts.py",
)
"""The code whose errors the dashboard's forms can show. Its commands are left out."""
COMMAND = re.compile(r"'?(swarmlet|git|openssl) [^']*|'\{\} [^']*")
"""A whole command, which may have options. A remedy that is a command suits a form too."""
OPTION = re.compile(r"(?<![\w}-])--[a-z]")


def list_messages(tree: ast.AST) -> Iterator[str]:
    """Yield the texts of several words in a module, except for docstrings and scripts."""
    skipped = set[ast.AST]()
    for node in ast.walk(tree):
        text = ""
        if isinstance(node, ast.Expr):
            skipped.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            text = node.value
        if len(text.split()) > 2 and "\n" not in text:
            yield text


def list_request_models() -> set[type[BaseModel]]:
    return {route.endpoint.body for group in load_routes() for route in group.items if route.endpoint.body}


def has_field(model: Any, path: str) -> bool:
    name, _, rest = path.partition(".")
    field = getattr(model, "model_fields", {}).get(name)
    if field is None or not rest:
        return field is not None
    return any(has_field(inner, rest) for inner in (field.annotation, *get_args(field.annotation)))


def list_patterns(schema: object) -> Iterator[str]:
    if isinstance(schema, dict):
        if isinstance(schema.get("pattern"), str):
            yield schema["pattern"]
        yield from schema.get("patternProperties", ())
        schema = list(schema.values())
    for child in schema if isinstance(schema, list) else ():
        yield from list_patterns(child)


def list_options(command: Any) -> Iterator[str]:
    for parameter in command.params:
        yield from (*parameter.opts, *parameter.secondary_opts)
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from list_options(command.get_command(None, name))


@pytest.mark.parametrize("source", FORM_SOURCES)
def test_no_message_that_a_form_can_show_advises_an_option(source: str) -> None:
    root = PACKAGE / source
    paths = [root] if root.is_file() else [path for path in root.rglob("*.py") if "/commands" not in str(path)]
    assert paths

    for path in paths:
        for message in list_messages(ast.parse(path.read_text())):
            assert not OPTION.search(COMMAND.sub("", message)), f"{path}: attach a `Remedy` instead"


def test_each_field_that_a_remedy_names_has_an_option() -> None:
    fields = set()
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "Remedy(" in text else ():
            is_remedy = isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Remedy"
            if isinstance(node, ast.Call) and is_remedy and node.args[1:] and isinstance(node.args[1], ast.Constant):
                fields.add(node.args[1].value)

    assert "token" in fields and fields <= OPTIONS.keys()


def test_the_fields_and_options_of_remedies_exist() -> None:
    models = {*list_request_models(), LossQuery}

    assert [field for field in OPTIONS if not any(has_field(model, field) for model in models)] == []
    assert set(OPTIONS.values()) - set(list_options(get_command(app))) == {""}


def test_each_pattern_in_a_request_has_a_sentence() -> None:
    _, schema = models_json_schema([(model, "validation") for model in list_request_models()])

    assert set(list_patterns(schema)) - PATTERNS.keys() == set()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"role": "viewer"}, "name: it is required"),
        ({"name": "a", "role": "viewer", "nme": 1}, "nme: there is no such field"),
        ({"name": "a", "role": "viewer", "ttl_s": 0}, "ttl_s: it must be greater than 0"),
        ({"name": "a", "role": "viewer", "ttl_s": "soon"}, "ttl_s: it must be a number"),
        ({"name": "a", "role": "viewer", "stacks": ["a"] * 33}, "stacks: it must have at most 32 items"),
        ({"name": "a", "role": "viewer", "stacks": ["a,b"]}, "stacks.0: it must be one stack's name, or a pattern"),
    ],
)
def test_a_validators_fault_is_a_sentence(fields: dict[str, object], message: str) -> None:
    with pytest.raises(ValidationError) as raised:
        CredentialRequest.model_validate(fields)

    assert str(describe_validation_error(raised.value)).startswith(message)


async def follow(directory: Path, **options: object) -> Problem:
    request = {"options": {"url": "https://git.example/shop.git", **options}, "checks_access": False}
    async with a_single_node_agent(directory) as agent, an_api(agent) as api:
        response = await api.put("/v1/stacks/shop/git", json=request)
        return Problem.model_validate_json(await response.read())


async def test_a_problem_names_the_field_and_the_cli_its_option(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = await follow(tmp_path, check=["web", "true"])
    print_error(ApiError(problem))

    assert (problem.status, problem.cause) == (422, "a check runs in a rehearsal")
    assert problem.detail == "a check runs in a rehearsal: rehearse each commit"
    assert problem.remedy and (problem.remedy.field, problem.remedy.value) == ("options.rehearses", True)
    assert f"swarmlet: {problem.detail} (pass --rehearse)\n" in capsys.readouterr().err


async def test_a_problem_names_the_invalid_field(tmp_path: Path) -> None:
    problem = await follow(tmp_path, branch="my branch")

    assert (problem.status, problem.field) == (422, "options.branch")
    assert problem.detail == f"options.branch: {problem.cause}" and "it must be a branch's name" in problem.detail


def test_a_remedy_that_is_a_command_reads_the_same_everywhere(capsys: pytest.CaptureFixture[str]) -> None:
    error = SwarmletError("The API is closed.").with_remedy(Remedy("open it", command="swarmlet open"))
    print_error(error)

    assert str(error) == "The API is closed. Open it with 'swarmlet open'."
    assert capsys.readouterr().err == f"swarmlet: {error}\n"


@pytest.mark.parametrize(
    "reason",
    [
        "server certificate verification failed. CAfile: none CRLfile: none",
        "server verification failed: certificate signer not trusted. (CAfile: /etc/ssl/certs/ca-certificates.crt)",
        "SSL certificate problem: self-signed certificate in certificate chain",
    ],
)
def test_a_missing_ca_is_named_whatever_library_git_uses(reason: str) -> None:
    error = describe_git_failure(f"fatal: unable to access 'https://git.example/shop.git/': {reason}", "shop")

    assert "CA that is not trusted" in str(error)
    assert error.attached_remedy and error.attached_remedy.field == "options.ca"
