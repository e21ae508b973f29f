"""`swarmlet run` with real Podman: a set-up command before the first deploy, overrides, and input."""

import json
import subprocess
from pathlib import Path

import pytest

from lab import image
from lab.cluster import SWARMLET, Agent, Cluster
from lab.terminal import at_a_terminal, client_environment

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster]
SERVICE = {
    "image": image.NAME,
    "command": ["sleep", "3600"],
    "stop_grace_period": "0s",
    "volumes": ["keys:/keys", "./files:/files"],
}


@pytest.fixture
def agent(three_hosts: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Agent:
    """An agent, with a project as the current directory."""
    project = {"name": "chat", "services": {"server": SERVICE}, "volumes": {"keys": {}}}
    (tmp_path / "compose.yaml").write_text(json.dumps(project))
    monkeypatch.chdir(tmp_path)
    return three_hosts.agents[0]


@pytest.mark.cluster
def test_files_that_a_command_writes_before_the_first_deploy_are_there_afterwards(agent: Agent) -> None:
    agent.cli("run", "-e", "DOMAIN=example.org", "-w", "/files", "server", "sh", "-c", "echo $DOMAIN | tee a /keys/b")
    assert agent.get("/v1/stacks/chat")["state"] == "stopped"

    agent.cli("deploy")
    assert agent.cli("exec", "server", "cat", "/files/a", "/keys/b").stdout.split() == ["example.org"] * 2


def test_a_terminal_shows_the_first_prompt_and_passes_the_answer(agent: Agent) -> None:
    script = 'printf "Name: "; read name; echo "hello, $name"; exit 3'
    with at_a_terminal([SWARMLET, "run", "server", "sh", "-c", script], client_environment(agent)) as terminal:
        terminal.expect("Name: ")
        terminal.type("Ada\n")
        assert terminal.expect(r"(?s).*hello, Ada").split() == ["Ada", "hello,", "Ada"]
        assert terminal.process.wait(60) == 3


@pytest.mark.parametrize("delay_s", [0, 0.2, 0.5, 1])
def test_a_terminal_shows_the_output_of_a_command_that_ends_while_it_attaches(agent: Agent, delay_s: float) -> None:
    script = f"echo BEGIN; sleep {delay_s}; echo END; exit 4"
    with at_a_terminal([SWARMLET, "run", "server", "sh", "-c", script], client_environment(agent)) as terminal:
        assert terminal.expect(r"(?s)BEGIN.*END").split() == ["BEGIN", "END"]
        assert terminal.process.wait(60) == 4


def test_piped_input_reaches_the_command(agent: Agent) -> None:
    command = [SWARMLET, "run", "--user", "1234", "server", "sh", "-c", "id -u; wc -c"]
    done = subprocess.run(
        command, input=bytes(300_000), env=client_environment(agent), capture_output=True, check=False
    )

    assert done.stdout.split() == [b"1234", b"300000"], done.stderr
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("delay_s", [0, 0.3, 2])
def test_a_command_may_leave_its_input_unread(agent: Agent, delay_s: float) -> None:
    command = [SWARMLET, "run", "server", "sh", "-c", f"sleep {delay_s}; echo done; exit 5"]
    done = subprocess.run(
        command, input=bytes(3_000_000), env=client_environment(agent), capture_output=True, check=False
    )

    assert (done.returncode, done.stdout) == (5, b"done\n"), done.stderr


def test_a_short_name_selects_the_task_to_copy_from(agent: Agent, tmp_path: Path) -> None:
    agent.cli("run", "server", "sh", "-c", "echo example.org > /keys/b")
    agent.cli("deploy")
    agent.cli("task", "cp", "server:/keys/b", "key")

    assert (tmp_path / "key").read_text() == "example.org\n"
