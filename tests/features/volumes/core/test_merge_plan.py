"""Deliveries from a real project directory into a real directory that a program writes as well."""

import io
import os
import shutil
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.features.volumes.core.merge_plan import MergePlanner
from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.merge import Merge
from swarmlet.model.bundles import BundleRequest, Listing
from swarmlet.model.database_files import SQLITE_MAGIC
from swarmlet.model.volumes import Delivery
from tests.features.volumes.trees import read_tree, write_tree

REQUEST = BundleRequest("./local", is_seed=True)


class Directory:
    """The user's directory, its volume, and the history of deploys."""

    def __init__(self, root: Path) -> None:
        self.local, self.volume = root / "local", root / "volume"
        self.local.mkdir()
        self.volume.mkdir()
        self._sent: list[Listing] = []
        self._last: tuple[Listing, Delivery] | None = None

    def deploy(
        self,
        changes: dict[str, bytes | None] | None = None,
        cut_after_bytes: int | None = None,
        is_rollback: bool = False,
    ) -> Delivery:
        write_tree(self.local, changes or {})
        for name in (name for name, content in (changes or {}).items() if content is not None):
            os.utime(self.local / name, (0, len(self._sent)))  # the clock may not tick before the program writes
        project, planner = ProjectPaths(self.local.parent), MergePlanner()
        listing = project.scan(REQUEST)[1]
        self._sent.append(listing)
        if self._last is None:
            steps = planner.plan_first(listing, is_unused=True)
        else:
            for sent in self._sent:
                planner.add_sent(sent, is_last=sent is self._last[0], has_failed=is_rollback and sent is self._sent[-2])
            steps = planner.plan_update(listing, self._last[1].conflicts, is_rollback=is_rollback)
        contents = io.BytesIO(b"".join(project.read_chunks(REQUEST, listing))[:cut_after_bytes])
        result = Delivery(value="", **Merge(self.volume, contents).run(steps))
        self._last = listing, result
        return result


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    return Directory(tmp_path)


def test_first_delivery_keeps_modes_times_and_links(directory: Directory) -> None:
    write_tree(directory.local, {"bin/run": b"x", "__pycache__/a.pyc": b""})
    (directory.local / "bin/run").chmod(0o4750)
    os.utime(directory.local / "bin/run", (5, 5))
    (directory.local / "link").symlink_to("/etc/passwd")
    directory.local.chmod(0o775)

    directory.deploy()

    status = (directory.volume / "bin/run").stat()
    assert (status.st_mode & 0o7777, status.st_mtime, directory.volume.stat().st_mode & 0o777) == (0o750, 5, 0o775)
    assert (directory.volume / "link").readlink() == Path("/etc/passwd")
    assert sorted(path.name for path in directory.volume.iterdir()) == ["bin", "link"]


def test_additions_edits_and_deletions_are_delivered_beside_the_programs_files(directory: Directory) -> None:
    directory.deploy({"edited": b"1", "sub/deleted": b"1", "rewritten": b"1", "consumed": b"1"})
    write_tree(directory.volume, {"sub/own": b"p", "rewritten": b"p", "consumed": None})
    shutil.rmtree(directory.local / "sub")

    result = directory.deploy({"edited": b"2", "new/added": b"2"})

    assert read_tree(directory.volume) == {"edited": b"2", "new/added": b"2", "rewritten": b"p", "sub/own": b"p"}
    assert result == Delivery(value="", added=1, updated=1, deleted=1)


def test_conflicts_keep_the_programs_files_and_are_reported_until_resolved(directory: Directory) -> None:
    directory.deploy({"edited": b"1", "deleted": b"1"})
    write_tree(directory.volume, theirs := {"added": b"p", "deleted": b"p", "edited": b"p"})

    changes = {"added": b"2", "deleted": None, "edited": b"2"}
    assert directory.deploy(changes).conflicts == ("added", "deleted", "edited")
    assert directory.deploy().conflicts == ("added", "edited")  # an approved deletion is tried only once
    assert read_tree(directory.volume) == theirs

    write_tree(directory.volume, {"deleted": None, "edited": None})
    assert directory.deploy({"added": b"p"}).conflicts == ()
    assert read_tree(directory.volume) == {"added": b"p", "edited": b"2"}


def test_file_and_directory_can_replace_each_other(directory: Directory) -> None:
    directory.deploy({"a": b"1", "b/inner": b"1", "c/inner": b"1"})
    write_tree(directory.volume, {"c/own": b"p"})
    shutil.rmtree(directory.local)

    result = directory.deploy({"a/inner": b"2", "b": b"2", "c": b"2"})

    assert (read_tree(directory.volume), result.conflicts) == ({"a/inner": b"2", "b": b"2", "c/own": b"p"}, ("c",))


def test_links_that_a_program_plants_are_not_followed(directory: Directory, tmp_path: Path) -> None:
    directory.deploy({"sub/edited": b"1", "sub/deleted": b"1", "file": b"1"})
    (directory.volume / "sub").rename(tmp_path / "outside")
    (directory.volume / "sub").symlink_to(tmp_path / "outside")
    (directory.volume / "file").unlink()
    for name in ("file", ".swarmlet-incoming"):
        (directory.volume / name).symlink_to(tmp_path / "outside/edited")

    result = directory.deploy({"sub/edited": b"2", "sub/deleted": None, "file": b"2", "new": b"2"})

    assert read_tree(tmp_path / "outside") == {"deleted": b"1", "edited": b"1"}
    assert result.conflicts == ("file", "sub/edited")


def test_rollback_undoes_an_interrupted_delivery(directory: Directory) -> None:
    directory.deploy({"a": b"1", "z": b"1"})
    with pytest.raises(Refused, match="incomplete"):
        directory.deploy({"a": b"2", "b": b"2", "z": b"22"}, cut_after_bytes=3)
    assert read_tree(directory.volume) == {"a": b"2", "b": b"2", "z": b"1"}

    assert directory.deploy({"a": b"1", "b": None, "z": b"1"}, is_rollback=True).conflicts == ()
    assert read_tree(directory.volume) == {"a": b"1", "z": b"1"}


def test_rollback_keeps_the_programs_files_that_the_user_has_copied(directory: Directory) -> None:
    directory.deploy({"orders": b"seed", "code": b"1"})
    write_tree(directory.volume, theirs := {"orders": b"seed, order", "upload": b"photo"})
    directory.deploy({**theirs, "code": b"2", "new/code": b"2"})
    shutil.rmtree(directory.local / "new")

    directory.deploy({"orders": b"seed", "upload": None, "code": b"1"}, is_rollback=True)

    assert read_tree(directory.volume) == {**theirs, "code": b"1"}
    assert not (directory.volume / "new").exists()


def test_programs_file_is_kept_even_if_it_equals_an_earlier_version(directory: Directory) -> None:
    directory.deploy({"state": b"1", "marker": b"", "cache/old": b"1"})
    shutil.rmtree(directory.local / "cache")
    directory.deploy({"state": b"2", "marker": None})
    write_tree(directory.volume, theirs := {"state": b"1", "marker": b""})
    (directory.volume / "cache").mkdir()

    assert directory.deploy({"other": b"1"}).conflicts == ()
    assert read_tree(directory.volume) == {**theirs, "other": b"1"}
    assert (directory.volume / "cache").is_dir()


def test_names_alone_do_not_make_a_database(directory: Directory) -> None:
    directory.deploy({"bin/export-journal": b"1", "node.lock": b"1", "main.js": b"1"})

    assert directory.deploy({"bin/export-journal": b"2", "main.js": b"2"}).updated == 2


def test_directory_deletes_any_number_of_its_own_files(directory: Directory) -> None:
    directory.deploy({"config": b"1"} | {f"photos/{index}.jpg": b"photo" for index in range(20)})
    shutil.rmtree(directory.local / "photos")

    assert directory.deploy().deleted == 20
    assert [path.name for path in directory.volume.iterdir()] == ["config"]


def test_build_that_renames_all_files_deletes_the_old_ones(directory: Directory) -> None:
    directory.deploy({f"{index}.old.js": b"1" for index in range(50)})
    shutil.rmtree(directory.local)

    assert directory.deploy({f"{index}.new.js": b"2" for index in range(50)}).deleted == 50


def test_database_is_never_mixed_with_another_copy(directory: Directory) -> None:
    production = {"app.db": SQLITE_MAGIC, "pg/PG_VERSION": b"15", "pg/base/1": b"rows", "pg/base/2": b"rows"}
    directory.deploy({**production, "app.py": b"1"})

    directory.deploy({"app.db": SQLITE_MAGIC + b"x", "app.db-wal": b"x", "pg/base/1": b"x", "pg/base/2": None})
    shutil.rmtree(directory.local)
    directory.deploy({"app.py": b"2"})

    assert read_tree(directory.volume) == {**production, "app.py": b"2"}


def test_changed_mode_is_delivered_unless_the_program_has_set_its_own(directory: Directory) -> None:
    directory.deploy({"script": b"1", "key": b"1"})
    (directory.volume / "key").chmod(0o600)
    for name in ("script", "key"):
        (directory.local / name).chmod(0o755)

    directory.deploy({"key": b"2"})

    assert [(directory.volume / name).stat().st_mode & 0o777 for name in ("script", "key")] == [0o755, 0o600]


def test_fingerprint_ignores_times(directory: Directory) -> None:
    write_tree(directory.local, {"a": b"1"})
    project = ProjectPaths(directory.local.parent)
    first = project.describe(REQUEST.key)

    os.utime(directory.local / "a", (1, 1))
    assert project.describe(REQUEST.key) == first
    (directory.local / "a").chmod(0o700)
    assert project.describe(REQUEST.key) != first


EDITS = st.dictionaries(st.sampled_from(["a", "b", "d", "d/a", "d/e/a"]), st.none() | st.sampled_from([b"1", b"2"]))


@given(st.lists(st.tuples(EDITS, EDITS), min_size=1, max_size=6))
def test_program_loses_nothing_and_untouched_files_follow_the_user(rounds: list[tuple[dict, dict]]) -> None:
    def apply(root: Path, edits: dict[str, bytes | None], prefix: bytes) -> None:
        for name, content in edits.items():
            with suppress(OSError):  # a file is where a directory is needed, or the reverse
                write_tree(root, {name: content and prefix + content})

    with TemporaryDirectory() as root:
        directory, touched = Directory(Path(root)), set[str]()
        directory.deploy()
        for by_program, by_user in rounds:
            apply(directory.volume, by_program, b"program")
            apply(directory.local, by_user, b"user")
            touched |= {name.partition("/")[0] for name in by_program}
            written = {name: text for name, text in read_tree(directory.volume).items() if b"program" in text}

            directory.deploy()

            volume, local = read_tree(directory.volume), read_tree(directory.local)
            assert written.items() <= volume.items()
            untouched = (name for name in volume.keys() | local.keys() if name.partition("/")[0] not in touched)
            assert all(volume.get(name) == local.get(name) for name in untouched)
