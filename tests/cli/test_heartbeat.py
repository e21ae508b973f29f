"""A slow request is neither silent nor a failure, as long as its agent is alive."""

import json
import threading
from collections.abc import Iterator
from http.server import ThreadingHTTPServer

import pytest
from typer.testing import CliRunner

from swarmlet.cli import heartbeat
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient, NoAgentError
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, an_endpoint, cli_pointed_at

REQUEST = an_endpoint(timeout_s=0.9)


class SlowAgent(ThreadingHTTPServer):
    """Responds after `delay_s`, or once it has been probed five times, which takes longer than a request's timeout."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Responses)
        self.delay_s, self.probes_left, self.is_alive = 60.0, 5, True
        self.has_finished = threading.Event()

    def handle_error(self, *_: object) -> None:
        """Print nothing: clients give up on purpose, and a handler may notice that only after its test."""


class Responses(JsonServer):
    server: SlowAgent

    def do_GET(self) -> None:
        if self.path != "/healthz" or not self.server.is_alive:
            self.server.has_finished.wait(self.server.delay_s)
        else:
            self.server.probes_left -= 1
            if not self.server.probes_left:
                self.server.has_finished.set()
        self.reply('{"revision": 3, "items": []}')


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowAgent]:
    server = SlowAgent()
    with cli_pointed_at(server, monkeypatch):
        yield server
        server.has_finished.set()


@pytest.mark.usefixtures("agent")
def test_a_request_outlasts_its_timeout_while_the_agent_is_alive() -> None:
    assert ApiClient.from_environment().call(REQUEST).revision == 3


def test_a_request_to_an_agent_that_hangs_fails(agent: SlowAgent) -> None:
    agent.is_alive = False

    with pytest.raises(NoAgentError, match="no agent responded in time"):
        ApiClient.from_environment().call(REQUEST)


@pytest.mark.usefixtures("agent")
def test_an_explicit_timeout_ends_a_slow_request() -> None:
    with pytest.raises(NoAgentError, match="no agent responded in time"):
        next(poll_until_timeout(lambda: ApiClient.from_environment().call(REQUEST), 0.1, ProgressPrinter()))


def test_a_quiet_command_does_not_silence_the_next(
    agent: SlowAgent, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(heartbeat, "SILENCE_S", 0.02)
    agent.delay_s = 0.5
    heartbeat.HEARTBEAT.slow_down()

    CliRunner().invoke(app, "service ls")

    assert "has not responded yet" in capfd.readouterr().err


def test_heartbeats_go_to_standard_error_and_never_among_json(
    agent: SlowAgent, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(heartbeat, "SILENCE_S", 0.02)
    agent.delay_s = 0.5

    assert json.loads(CliRunner().invoke(app, "service ls -o json").stdout) == []
    assert capfd.readouterr() == ("", "")

    assert "still waiting" not in CliRunner().invoke(app, "service ls").stdout
    assert "has not responded yet" in capfd.readouterr().err
