"""Which Compose files and which stack name a command uses when they are not given."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner

from swarmlet.cli.failures import print_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.projects.commands.compose_files import find_default_compose_files, read_compose_files
from swarmlet.main.cli import app
from tests.cli.cli_builders import RawPeer, an_http_response

WEB = "services: {web: {image: 'web:1'}}\n"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory := tmp_path / "_My Shop.2").mkdir()
    monkeypatch.chdir(directory)
    for variable in ("COMPOSE_FILE", "COMPOSE_PROJECT_NAME"):
        monkeypatch.delenv(variable, raising=False)


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize(
    ("present", "chosen"),
    [
        ("docker-compose.yml compose.yml compose.yaml", "compose.yaml"),
        ("docker-compose.yaml docker-compose.yml", "docker-compose.yml"),
        ("compose.yaml compose.override.yaml docker-compose.override.yml", "compose.yaml compose.override.yaml"),
    ],
)
def test_files_are_found_in_compose_s_order(present: str, chosen: str) -> None:
    write(dict.fromkeys(present.split(), WEB))

    assert find_default_compose_files() == [Path(name) for name in chosen.split()]


def test_compose_file_replaces_the_search() -> None:
    write({"compose.yaml": WEB, "compose.override.yaml": WEB, ".env": "COMPOSE_FILE=a.yaml:b.yaml\n"})

    assert find_default_compose_files() == [Path("a.yaml"), Path("b.yaml")]
    assert find_default_compose_files({"COMPOSE_FILE": "c.yaml"}) == [Path("c.yaml")]


@pytest.mark.parametrize(
    ("files", "environment", "argument", "expected"),
    [
        ({}, {}, None, "myshop2"),
        ({"compose.yaml": f"name: declared\n{WEB}"}, {}, None, "declared"),
        ({"compose.yaml": f"name: shop-${{STAGE}}\n{WEB}"}, {"STAGE": "test"}, None, "shop-test"),
        ({"compose.yaml": f"name: a\n{WEB}", "compose.override.yaml": "name: b\n"}, {}, None, "b"),
        ({"compose.yaml": f"name: a\n{WEB}", ".env": "COMPOSE_PROJECT_NAME=dotenv"}, {}, None, "dotenv"),
        ({".env": "COMPOSE_PROJECT_NAME=dotenv"}, {"COMPOSE_PROJECT_NAME": "shell"}, None, "shell"),
        ({}, {"COMPOSE_PROJECT_NAME": "shell"}, "argument", "argument"),
    ],
)
def test_the_stack_is_named_as_compose_names_a_project(
    files: dict[str, str], environment: dict[str, str], argument: str | None, expected: str
) -> None:
    write({"compose.yaml": WEB, **files})

    assert read_compose_files(find_default_compose_files(), environment=environment, stack=argument).stack == expected


def test_a_directory_without_a_usable_name_needs_an_explicit_one() -> None:
    Path("日本").mkdir()
    write({"日本/compose.yaml": WEB})

    with pytest.raises(ActionFailed, match="no stack name"):
        read_compose_files([Path("日本/compose.yaml")])


def test_deploy_without_arguments_deploys_the_current_directory(raw_peer: Callable[..., RawPeer]) -> None:
    write({"compose.yaml": WEB})
    reply = {"revision": 1, "number": 1, "opened_at": 1.0, "changed": [], "warnings": []}
    agent = raw_peer(an_http_response(200, json.dumps(reply)))

    done = CliRunner().invoke(app, "deploy --detach", env={"SWARMLET_ADDR": agent.address})

    assert (done.exit_code, agent.asked) == (0, ["POST /v1/stacks/myshop2/deployments", "PUT /v1/stacks/myshop2"])


def test_the_override_file_is_merged_only_without_an_explicit_file() -> None:
    write({"compose.yaml": WEB, "compose.override.yaml": "services: {web: {image: 'web:2'}}"})

    assert "web:2" in CliRunner().invoke(app, "config").stdout
    assert "web:1" in CliRunner().invoke(app, "config -f compose.yaml").stdout


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("deploy", "there is no compose.yaml"),
        ("plan shop", "there is no compose.yaml"),
        ("config --quiet", "there is no compose.yaml"),
        ("deploy prod.yaml", "use -f prod.yaml"),
    ],
)
def test_a_missing_or_misplaced_file_is_a_usage_error(words: str, message: str) -> None:
    write({"../compose.yaml": WEB})  # parent directories are not searched

    done = CliRunner().invoke(app, words)

    assert done.exit_code == 2 and message in done.stderr


def test_config_prints_the_resolved_file_and_warns_on_standard_error() -> None:
    base = "services:\n  web: {image: 'web:$TAG', env_file: a.env}\n  debug: {image: x, profiles: [debug]}\n"
    override = "x-note: 1\nservices: {web: {ports: ['80:80'], environment: {V: 1.10}}}"
    write({"compose.yaml": base, "compose.override.yaml": override, ".env": "TAG=2", "a.env": "PASSWORD=hush"})

    hidden, revealed = (CliRunner().invoke(app, f"config shop {option}") for option in ("", "--reveal"))

    assert revealed.stdout == (
        'name: shop\nservices:\n  web:\n    image: web:2\n    ports:\n      - "80:80"\n'
        '    environment:\n      PASSWORD: hush\n      V: "1.10"\n'
    )
    assert hidden.stdout == revealed.stdout.replace("hush", '"${HIDDEN?use --reveal}"')
    assert hidden.stderr.startswith("warning: compose.override.yaml:2:")
    assert hidden.stderr.count("\n") == 1


def test_config_prints_nothing_for_an_invalid_file() -> None:
    write({"compose.yaml": "services: {web: {image: x, prots: []}}"})

    done = CliRunner().invoke(app, "config")

    assert (done.exit_code, done.stdout) == (1, "")
    assert "services.web.prots: unknown key" in f"{done.stderr}{done.exception}"


def test_profile_option_replaces_the_variable() -> None:
    write({"compose.yaml": WEB})

    assert read_compose_files([Path("compose.yaml")], ["a"], {"COMPOSE_PROFILES": "b"}).given.profiles == {"a"}


@pytest.mark.parametrize(
    ("files", "shell", "value"),
    [
        ({".env/python": ""}, {}, None),
        ({".env": "A='1\r\n2'"}, {}, "1\r\n2"),
        ({".env": "A=1"}, {"COMPOSE_DISABLE_ENV_FILE": "true"}, None),
        ({".env": "A=1", "b": "B=2", "c": "A=${B}3"}, {"COMPOSE_ENV_FILES": "b,c"}, "23"),
        ({".env": "COMPOSE_FILE=a/c.yaml\nA=1", "a/.env": "A=2", "a/c.yaml": WEB}, {}, "1"),
    ],
)
def test_variables_come_from_the_same_env_files_as_in_compose(
    files: dict[str, str], shell: dict[str, str], value: str | None
) -> None:
    write({"compose.yaml": WEB} | files)

    project = read_compose_files(find_default_compose_files(shell), environment=shell)

    assert project.given.variables.get("A") == value


def test_deploy_reports_all_missing_secrets_before_it_builds(
    capsys: pytest.CaptureFixture[str], raw_peer: Callable[..., RawPeer]
) -> None:
    secrets = "secrets: {a: {environment: UNSET_PASSWORD}, b: {file: absent.txt}}"
    write({"compose.yaml": "services: {web: {build: ., secrets: [a, b]}}\n" + secrets, "Dockerfile": "FROM scratch"})
    agent = raw_peer(an_http_response(200, '{"revision": 1, "number": 1, "opened_at": 1.0, "items": []}'))

    done = CliRunner().invoke(app, "deploy", env={"SWARMLET_ADDR": agent.address})

    paths = [request.partition("?")[0].replace("/v1/stacks/myshop2/", "") for request in agent.asked]
    assert paths == ["GET env/values", "POST deployments", "POST deployments/1/log", "POST deployments/1/end"]
    assert isinstance(done.exception, SwarmletError)
    print_error(done.exception)
    errors = capsys.readouterr().err
    assert "'UNSET_PASSWORD' is not set" in errors and "absent.txt is missing" in errors


@pytest.mark.parametrize("command", ["config", "config --quiet"])
def test_config_says_that_a_missing_variable_may_be_stored(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {image: 'web:${STORED_TAG:?}'}}")
    monkeypatch.chdir(tmp_path)

    done = CliRunner().invoke(app, command)

    assert done.exit_code == 1 and "use 'swarmlet plan'" in done.stderr
