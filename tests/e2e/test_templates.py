"""A real agent fetches a catalogue for its API's users, and the CLI asks for values on a terminal."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.cluster import Agent, ApiFailure, cluster
from lab.forges import StandInForge
from lab.terminal import at_a_terminal, client_environment

pytestmark = [pytest.mark.full, pytest.mark.root]
COUNTER = """\
# slogan: Counts requests.
services:
  web:
    image: swarmlet-demo:latest
    command: [counter]
    environment: [KEY=$SERVICE_PASSWORD_A, OWNER_PASSWORD, "OWNER=${OWNER:?}"]
"""


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with cluster(1, "process") as lab:
        lab.start()
        yield lab.agents[0]


@pytest.fixture
def forge(tmp_path: Path) -> Iterator[StandInForge]:
    with closing(StandInForge(tmp_path / "server")) as forge:
        forge.is_public = True
        forge.check_out(tmp_path / "checkout").push({"templates/compose/counter.yaml": COUNTER})
        yield forge


def test_the_api_searches_a_repository_once_and_installs_the_reviewed_commit(agent: Agent, forge: StandInForge) -> None:
    search = {"source": forge.url, "words": ["requests"]}
    (found,) = agent.request("POST", "/v1/templates/search", search, timeout_s=120)["templates"]
    forge.is_down = True
    request = {"template": found["id"], "source": forge.url, "values": {"OWNER": "ada", "OWNER_PASSWORD": "sesame"}}

    with pytest.raises(ApiFailure, match="has changed"):
        agent.request("POST", "/v1/stacks/first/template", request | {"commit": "a" * 40})
    agent.request("POST", "/v1/stacks/first/template", request | {"commit": found["commit"]}, timeout_s=120)

    assert agent.get("/v1/stacks/first/deployments/1")["commit"] == found["commit"]
    for source in ("file:///etc", "/etc", "http://169.254.169.254/a", "ssh://git@host/a", "--upload-pack=id"):
        with pytest.raises(ApiFailure, match="422"):
            agent.request("POST", "/v1/templates/search", {"source": source})


def test_a_terminal_asks_for_values_and_a_script_is_told_the_option(
    agent: Agent, forge: StandInForge, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "*")
    arguments = ("template", "install", "counter", "--from", forge.url)

    refused = agent.cli(*arguments, check=False)
    assert refused.returncode == 1 and "--set OWNER=VALUE" in refused.stderr and not Path("counter").exists()
    forge.is_down = True  # from now on, the cache serves the catalogue

    with at_a_terminal([agent.release.program, *arguments], client_environment(agent)) as terminal:
        terminal.expect("OWNER_PASSWORD: ")
        terminal.type("sesame\n")
        assert "sesame" not in terminal.expect("(?s).*OWNER: ")
        terminal.type("ada\n")
        terminal.expect(r"\[y/N\] ")
        terminal.type("y\n")
        assert "healthy" in terminal.read_to_end()

    assert "sesame" in agent.cli("env", "ls", "--stack", "counter", "--reveal").stdout
    assert "sesame" not in Path("counter/compose.yaml").read_text()
