"""A feature is one folder and its lines in the list: add the documentation's example, and remove the optional ones.

Each test changes a copy of the checkout.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.cluster import ROOT, cluster, eventually
from lab.release import PRESENT, Release, write_starter
from swarmlet.main.features import FEATURES

EXAMPLE = ROOT / "docs/examples/feature"
PAGE = ROOT / "docs/internals/extending.md"
LIST = "swarmlet/main/features.py"
ADDED_LINES = {
    LIST: {"if TYPE_CHECKING:": "from swarmlet.features.notes.feature import NOTES", "    SCANNING,": "    NOTES,"},
    "swarmlet/model/kinds.py": {
        "from swarmlet.model.oidc": "from swarmlet.model.notes import NOTES, Note",
        "        ObjectKind(SILENCES": "        ObjectKind(NOTES, Note, stack=OF_STACK, is_user_data=True),",
    },
}
"""All changes outside the example's folder and its model: each new line, by the start of the line that it precedes."""
REMOVABLE = ("scanning", "pools", "alerts", "kubernetes", "dashboard")
IDLE_STACK = "services: {web: {image: 'swarmlet-demo:latest', scale: 0}}"


def copy_from_checkout(copy: Path, *names: str) -> None:
    shutil.copy(ROOT / "pyproject.toml", copy)
    for name in names:
        if (ROOT / name).exists():  # mypy may have no cache yet
            shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=shutil.ignore_patterns("node_modules"))


def add_example(copy: Path) -> None:
    shutil.copytree(EXAMPLE / "notes", copy / "swarmlet/features/notes")
    shutil.copy(EXAMPLE / "model.py", copy / "swarmlet/model/notes.py")
    for name, lines in ADDED_LINES.items():
        text = (copy / name).read_text()
        for successor, line in lines.items():
            assert text.count(f"\n{successor}") == 1, successor
            text = text.replace(f"\n{successor}", f"\n{line}\n{successor}")
        (copy / name).write_text(text)


def remove_feature(copy: Path, name: str) -> None:
    for parent in ("swarmlet", "tests"):
        shutil.rmtree(copy / parent / "features" / name)
    text, count = re.subn(rf"(?m)^.*\b{name.upper()}\b.*\n", "", (copy / LIST).read_text())
    assert count == 2
    (copy / LIST).write_text(text)


def run_python_module(copy: Path, *arguments: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(copy)}  # for child processes too
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_page_shows_the_example_s_code() -> None:
    page = PAGE.read_text()
    sources = [file.read_text() for file in EXAMPLE.rglob("*.py")]
    added = [line for lines in ADDED_LINES.values() for line in lines.values()]

    blocks = re.findall(r"(?ms)^```python\n(.*?)^```", page)

    assert blocks and [block for block in blocks if not any(block in source for source in sources)] == []
    assert sorted(re.findall(r"(?m)^\+(.*)", page)) == sorted(added)


def test_the_removable_features_have_no_public_modules() -> None:
    public = {feature.package.rpartition(".")[2]: feature.public for feature in FEATURES}

    assert [name for name in REMOVABLE if public[name]] == []


@pytest.mark.cluster
def test_the_example_s_command_endpoints_rpc_and_duty_work(tmp_path: Path) -> None:
    copy_from_checkout(tmp_path, "swarmlet")
    add_example(tmp_path)
    release = Release("with notes", write_starter(tmp_path / "program", tmp_path), PRESENT.configs)
    with cluster(2, "process", workers=1) as lab:
        voter, worker = lab.agents
        voter.release = worker.release = release
        lab.start()
        lab.deploy("shop", IDLE_STACK)

        assert "dry run: set the note of shop" in voter.cli("note", "set", "shop", "unsent", "--dry-run").stdout
        assert voter.get("/v1/notes")["items"] == []

        assert voter.cli("note", "set", "shop", "migrating").stdout == "the note of shop is set\n"
        assert json.loads(voter.cli("note", "ls", "-o", "json").stdout) == [{"stack": "shop", "text": "migrating"}]
        for agent in lab.agents:
            eventually("the RPC has logged the note", lambda agent=agent: "migrating" in agent.log_file.read_text())
            assert "unsent" not in agent.log_file.read_text()

        worker.stop()
        assert voter.request("PUT", "/v1/stacks/shop/note", {"text": "brief", "ttl_s": 1})["unreached"] == [worker.name]
        eventually("the duty has deleted the note", lambda: not voter.get("/v1/notes")["items"], 30)


@pytest.mark.full
def test_the_example_passes_mypy(tmp_path: Path) -> None:
    copy_from_checkout(tmp_path, "swarmlet", "tools", ".mypy_cache")
    add_example(tmp_path)

    run_python_module(tmp_path, "mypy")


@pytest.mark.full
@pytest.mark.parametrize("remaining", [*REMOVABLE, ""], ids=[*REMOVABLE, "required"])
def test_a_feature_needs_none_of_the_other_removable_ones(remaining: str, tmp_path: Path) -> None:
    """Each feature's tests run once, without all the others that can be removed."""
    copy_from_checkout(tmp_path, "swarmlet", "tests", "tools", "configs", "docs", "scripts", ".mypy_cache")
    for name in REMOVABLE:
        if name != remaining:
            remove_feature(tmp_path, name)

    run_python_module(tmp_path, "mypy")
    run_python_module(tmp_path, "pytest", "--quiet", "--tier=fast", f"tests/features/{remaining}")
