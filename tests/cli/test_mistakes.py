"""Common mistakes are reported locally, without an agent, and leave no files behind."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from lab.ports import a_free_port
from swarmlet.client.contexts import read_contexts
from swarmlet.errors import SwarmletError
from swarmlet.main.cli import app

TOKEN = f"swapi_{'a' * 64}_{'b' * 64}"
MISTAKES = {
    "cluster backup save -": "can't be written to standard output",
    "auth token bob --role viewer --ttl 400d": "365d at most",
    "auth token bob --role viewer --stack shop,blog": "--stack: expected one name",
    "secret create db --stack shop,blog": "--stack: expected one name",
    "auth oidc map ops groups=ops --role viewer --stack shop,blog": "--stack: expected one name",
    "cluster join-token create --ttl 0s": "--ttl (seconds): it must be greater than 0",
    "cluster join-token create --label 'a b=c'": "--label: it must have at most 128 letters",
    "auth oidc set id.example.org --client-id x": "begins with https://",
    "auth oidc set https://id.example.org --client-id x --ca-file notes": "notes contains no certificate",
    "context create prod 10.0.0.1 --ca-file notes": "notes: it contains no complete PEM certificate",
    "context create prod 10.0.0.1 --cert-file notes": "not a PEM certificate with a matching key",
    "context rm local": "can't be removed",
}


@pytest.mark.parametrize(("typed", "told"), MISTAKES.items())
def test_mistake_is_reported_without_an_agent(
    typed: str, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("notes").write_text("buy milk")

    error = CliRunner().invoke(app, typed, env={"SWARMLET_ADDR": "unix:///nowhere"}).exception

    assert isinstance(error, SwarmletError) and told in str(error)
    assert [entry.name for entry in tmp_path.iterdir()] == ["notes"]


@pytest.mark.parametrize(
    ("token", "told"),
    [(TOKEN[:60], "truncated"), (TOKEN[:-2], "truncated"), ("swjoin1-ab-cd", "join token"), ("", "no token")],
)
def test_context_rejects_a_malformed_token(token: str, told: str) -> None:
    assert told in str(CliRunner().invoke(app, "context create prod 10.0.0.1 --token-stdin", input=token).exception)


def test_context_accepts_comma_separated_addresses() -> None:
    CliRunner().invoke(app, "context create prod 10.0.0.1,10.0.0.2 --token-stdin", input=TOKEN)

    assert read_contexts().get_context("prod").addresses == ("https://10.0.0.1", "https://10.0.0.2")


def test_listing_a_context_does_not_show_its_token() -> None:
    CliRunner().invoke(app, "context create prod 10.0.0.1 --token-stdin", input=TOKEN)

    shown = CliRunner().invoke(app, "context ls -o json").stdout

    assert "https://10.0.0.1" in shown and TOKEN not in shown


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("up -d", "no such command 'up': use 'swarmlet deploy'"),
        ("deploy -d --wait", "no such option '--wait': omit it, because deploy waits until the services are healthy"),
        ("rm -v", "no such option '-v': use --volumes"),
        (
            "--project-name shop ps",
            "no such option '--project-name': name the stack as an argument, or set COMPOSE_PROJECT_NAME",
        ),
        ("down", "no such command 'down': use 'swarmlet rm'"),
        ("stack deploy -c compose.yaml shop", "no such command 'stack deploy': use 'swarmlet deploy'"),
        ("stack ps shop", "no such command 'stack ps': use 'swarmlet ps'"),
        ("preview rm copy", "no such command 'preview rm': use 'swarmlet rm NAME'"),
        ("service stop shop.web", "no such command 'service stop': use 'swarmlet stop STACK.SERVICE'"),
        ("node ls", "no such command 'node ls': use 'swarmlet machine ls'"),
        ("node update", "no such command 'node': use 'swarmlet machine'"),
        ("stack rm shop", "no such command 'stack rm': use 'swarmlet rm STACK'"),
        ("service logs -f shop.web", "no such command 'service logs': use 'swarmlet logs'"),
    ],
)
def test_docker_command_fails_with_its_equivalent(typed: str, message: str) -> None:
    result = CliRunner().invoke(app, typed)

    assert (result.exit_code, result.stderr) == (2, f"swarmlet: {message}\n")


@pytest.mark.parametrize("user_id", [0, 1000])
def test_missing_socket_error_explains_a_custom_data_directory(
    user_id: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmlet.client.failover.SYSTEM_SOCKET", str(tmp_path / "api.sock"))
    monkeypatch.setattr("swarmlet.client.failover.API_PORT", a_free_port())
    monkeypatch.setattr("os.geteuid", lambda: user_id)

    error = CliRunner().invoke(app, "status", env={"HOME": str(tmp_path), "SWARMLET_ADDR": None}).exception

    assert "for a custom data_dir, set SWARMLET_ADDR=unix://DATA_DIR/api.sock" in str(error)
