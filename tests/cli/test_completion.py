"""Tab completion in real shells on a real terminal, after `--install-completion`."""

import json
import os
import select
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli import completion
from swarmlet.main import cli as main
from tests.cli.cli_builders import RawPeer, a_task, an_http_response

SILENCE_S_MAX = 120
ANYTHING = a_task("").model_dump() | {
    "address": "", "liveness": "", "status": "", "role": "voter", "stack": "", "mode": "", "desired": "1",
    "outdated": 0, "ports": [], "state": "healthy", "revision": "1", "deployed_at": 1, "services": [],
}  # fmt: skip
"""An object that parses as a stack, a service, a task and a node."""
NAMES = [("shop.web", "shop"), ("0123456789ab", "node-one"), ("x", "node$(id)")]
ANSWER = an_http_response(
    200, json.dumps({"revision": 1, "items": [ANYTHING | {"id": i, "name": n} for i, n in NAMES]})
)
COMPLETED = {
    "rm sh": "rm shop",
    "scale sh": "scale shop.web",
    "explain 01": "explain 0123456789ab",
    "ps --node no": "ps --node node-one",
}


@pytest.mark.parametrize(
    "shell", ["bash", *(pytest.param(name, marks=pytest.mark.cluster) for name in ("zsh", "fish"))]
)
def test_a_shell_completes_names(shell: str, raw_peer: Callable[..., RawPeer], tmp_path: Path) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}: apt-get install {shell}")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {"HOME": str(tmp_path), "PATH": path, "TERM": "dumb", "SWARMLET_ADDR": raw_peer(ANSWER).address}
    for folder in (".local/share", ".cache"):  # or fish would read all manual pages
        (tmp_path / folder / "fish/generated_completions").mkdir(parents=True)
    subprocess.run([shell, "-c", "swarmlet --install-completion; true"], env=env, check=True, timeout=SILENCE_S_MAX)
    if shell == "zsh":  # as the documentation advises; otherwise the first tab key only loads the script
        with (tmp_path / ".zshrc").open("a") as profile:
            profile.write("source ~/.zfunc/_swarmlet\n")
    outer, inner = os.openpty()
    argv = ["setsid", "--ctty", shell, "-i"]
    with subprocess.Popen(argv, stdin=inner, stdout=inner, stderr=inner, env=env, cwd=tmp_path) as running:
        try:
            for begun, whole in COMPLETED.items():
                # Ctrl-A goes to the line's start, so that the completed line is printed instead of run.
                os.write(outer, f"swarmlet {begun}\t end\x01printf %s, \n".encode())
                seen = ""
                while ",end," not in seen:
                    assert select.select([outer], [], [], SILENCE_S_MAX)[0], seen
                    seen += os.read(outer, 4_096).decode(errors="replace")
                assert f"swarmlet {whole} end".replace(" ", ",") in seen
        finally:
            running.kill()
            os.close(outer)
            os.close(inner)


@pytest.mark.parametrize("line", ["--context far machine drain no", "machine drain --context far no"])
def test_names_come_from_the_context_on_the_line(raw_peer: Callable[..., RawPeer], line: str) -> None:
    CliRunner().invoke(main.app, ["context", "create", "far", f"http://{raw_peer(ANSWER).address}"])
    env = {"_SWARMLET_COMPLETE": "complete_bash", "COMP_WORDS": f"swarmlet {line}", "COMP_CWORD": "5"}

    assert CliRunner().invoke(main.app, env=env, prog_name="swarmlet").stdout == "node-one\n"


def test_unresponsive_agent_does_not_block_the_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "COMPLETION_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("SWARMLET_ADDR", f"127.0.0.1:{silent.getsockname()[1]}")

        assert completion.complete_names(LIST_NODES)(typer.Context(main.load_command("machine")), "") == []

        with silent.accept()[0] as waiting, waiting.makefile("rb") as request:
            while request.readline().strip():
                pass
            assert select.select([waiting], [], [], 0)[0] == [], "the request is still open"
