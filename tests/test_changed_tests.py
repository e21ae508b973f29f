"""The selection of tests for `scripts/test --changed`."""

from pathlib import Path

import pytest

from changed_tests import list_changed_files, select_tests
from lab.forges import Checkout

TREE = {
    "tests/test_docs.py": "",
    "tests/e2e/test_join.py": "from swarmlet.cluster.raft.timers import Timer\n",
    "tests/cluster/test_duty.py": "from swarmlet.cluster.store.keys import Key\n",
    "tests/cluster/raft/test_log.py": "from tests.cluster.raft.builders import a_log\n",
    "tests/cluster/raft/test_votes.py": "from swarmlet.cluster.raft.election import Vote\nfrom lab.ports import X\n",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("swarmlet/cluster/raft/log.py", ["tests/cluster/raft/test_log.py"]),
        ("swarmlet/cluster/raft/election.py", ["tests/cluster/raft/test_votes.py"]),
        ("swarmlet/cluster/raft/timers.py", ["tests/cluster/raft/test_log.py", "tests/cluster/raft/test_votes.py"]),
        ("swarmlet/cluster/store/keys.py", ["tests/cluster/test_duty.py"]),
        ("tests/cluster/raft/builders.py", ["tests/cluster/raft/test_log.py"]),
        ("tools/lab/ports.py", ["tests/cluster/raft/test_votes.py"]),
        ("tests/e2e/test_join.py", ["tests/e2e/test_join.py"]),
        ("tests/cluster/test_deleted.py", []),
        ("docs/guides/backups.md", ["tests/test_docs.py"]),
        ("LICENSE", []),
    ],
)
def test_the_nearest_tests_are_selected(tmp_path: Path, changed: str, expected: list[str]) -> None:
    for name, source in TREE.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)

    assert select_tests(tmp_path, [Path(changed)]) == [Path(name) for name in expected]


@pytest.mark.needs("git")
def test_changes_are_those_since_the_branch_left_main(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path, url="")
    for name in ("unchanged", "edited", "deleted"):
        (tmp_path / name).write_text(name)
    checkout.git("add", "--all")
    checkout.git("commit", "--message=Start")
    checkout.git("switch", "--create", "work")
    checkout.git("rm", "deleted")
    checkout.git("commit", "--message=Delete")
    (tmp_path / "edited").write_text("again")
    (tmp_path / "not tracked").touch()

    assert sorted(map(str, list_changed_files(tmp_path))) == ["deleted", "edited", "not tracked"]
