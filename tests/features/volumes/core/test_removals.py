"""Deliveries from several sources into one real directory."""

import hashlib
import io
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.features.volumes.core.merge_plan import MergePlanner
from swarmlet.features.volumes.core.removals import Removal, classify_removal
from swarmlet.features.volumes.storage.helper.merge import Merge
from swarmlet.model.bundles import DIRECTORY, FILE, LINK, BundleOrigin, Entry, Listing, OriginKind
from swarmlet.model.volumes import Delivery
from tests.features.volumes.trees import read_tree

SERVER = BundleOrigin(OriginKind.DIRECTORY, "server")
COPY = BundleOrigin(OriginKind.DIRECTORY, "copy")
LAPTOP = BundleOrigin(OriginKind.WORK_TREE, "laptop")
LAPTOP_WITHOUT_GIT = BundleOrigin(OriginKind.UNKNOWN, "laptop")
COMMIT = BundleOrigin(OriginKind.COMMIT)


class Volume:
    """A volume and its versions. Every file contains the position of the version that sent it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.listings: list[Listing] = []
        self.last: int | None = None
        self.conflicts: tuple[str, ...] = ()

    def send(self, origin: BundleOrigin, *names: str) -> int:
        """Store a version. A name that ends in `+` is tracked, and one that ends in `@` is a link."""
        position = len(self.listings)
        entries = {"": Entry("", DIRECTORY, 0, 0o755, None, None, 0)}
        for name in names:
            path = name.rstrip("+@")
            parent = path.rpartition("/")[0]
            is_tracked = name.endswith("+")
            entries.setdefault(parent, Entry(parent, DIRECTORY, 0, 0o755, None, None, 0, is_tracked=is_tracked))
            if name.endswith("@"):
                entries[path] = Entry(path, f"{LINK}nowhere", 0, 0, None, None, position)
            else:
                signature = FILE + hashlib.sha256(bytes([position])).hexdigest()
                entries[path] = Entry(path, signature, 1, 0o644, None, None, position, is_tracked=is_tracked)
        self.listings.append(Listing(list(entries.values()), origin=origin))
        return position

    def deliver(self, target: int) -> set[str]:
        planner = MergePlanner()
        for position, listing in enumerate(self.listings):
            planner.add_sent(listing, is_last=position == self.last)
        is_rollback = self.last is not None and target < self.last
        steps = planner.plan_update(self.listings[target], self.conflicts, is_rollback=is_rollback)
        contents = io.BytesIO(bytes([target]) * len(self.listings[target].entries))
        self.conflicts = Delivery(value="", **Merge(self.root, contents).run(steps)).conflicts
        self.last = target
        return set(self.read_senders())

    def deploy(self, origin: BundleOrigin, *names: str) -> set[str]:
        return self.deliver(self.send(origin, *names))

    def read_senders(self) -> dict[str, int]:
        return {path: content[0] for path, content in read_tree(self.root).items()}


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    return Volume(tmp_path)


@pytest.mark.parametrize(
    ("is_tracked", "sender", "successor", "expected"),
    [
        (True, LAPTOP, COMMIT, Removal.DELETED),
        (True, COMMIT, LAPTOP, Removal.DELETED),
        (True, COMMIT, SERVER, Removal.KEPT),
        (True, COMMIT, LAPTOP_WITHOUT_GIT, Removal.KEPT),
        (False, SERVER, SERVER, Removal.NEEDS_APPROVAL),
        (False, SERVER, COPY, Removal.KEPT),
        (False, SERVER, COMMIT, Removal.KEPT),
        (False, SERVER, BundleOrigin(OriginKind.WORK_TREE, "server"), Removal.NEEDS_APPROVAL),
        (False, LAPTOP, LAPTOP, Removal.NEEDS_APPROVAL),
        (False, LAPTOP_WITHOUT_GIT, LAPTOP_WITHOUT_GIT, Removal.NEEDS_APPROVAL),
        (False, LAPTOP, COMMIT, Removal.KEPT),
        (False, BundleOrigin(), BundleOrigin(), Removal.KEPT),
    ],
)
def test_classification(is_tracked: bool, sender: BundleOrigin, successor: BundleOrigin, expected: Removal) -> None:
    entry = Entry("a", FILE, 0, 0, None, None, 0, is_tracked=is_tracked)

    assert classify_removal(entry, sender, successor) is expected


def test_checkout_deletes_tracked_files_and_keeps_an_old_servers_uploads(volume: Volume) -> None:
    volume.deploy(SERVER, "old.css", "uploads/photo")

    assert volume.deploy(COMMIT, "old.css+") == {"old.css", "uploads/photo"}
    assert volume.deploy(COMMIT, "new.css+") == {"new.css", "uploads/photo"}
    assert volume.conflicts == ()


@pytest.mark.parametrize(("before", "after"), [("a", "a/b+"), ("a", "a@"), ("a/b", "a+"), ("a/b", "a@")])
def test_foreign_file_is_not_lost_to_an_entry_of_another_type(volume: Volume, before: str, after: str) -> None:
    volume.deploy(SERVER, before)

    for _ in range(2):
        assert volume.deploy(LAPTOP, after) == {before}
        assert "a" in volume.conflicts


def test_untracked_file_is_deleted_by_a_deploy_but_not_by_a_rollback(volume: Volume) -> None:
    volume.deploy(LAPTOP, "first")

    assert volume.deploy(LAPTOP, "second") == {"second"}
    assert volume.deliver(0) == {"first", "second"}
    assert volume.deploy(LAPTOP, "first") == {"first", "second"}


def test_kept_file_stays_when_its_source_returns_or_a_rollback_is_undone(volume: Volume) -> None:
    volume.deploy(LAPTOP, "untracked", "tracked+")
    volume.deploy(SERVER)

    assert volume.deploy(LAPTOP) == {"untracked", "tracked"}
    volume.deliver(0)
    assert "untracked" in volume.deliver(2)


def test_version_that_was_never_delivered_gives_no_right_to_delete(volume: Volume) -> None:
    volume.deploy(SERVER, "photo")
    volume.deploy(COPY)
    volume.send(COPY, "photo")

    assert volume.deploy(COPY) == {"photo"}


NAMES = st.tuples(st.sampled_from(["", "a", "a+", "a@", "a/b", "a/b+"]), st.sampled_from(["", "c", "c+"]))
ORIGINS = st.sampled_from(
    [SERVER, COPY, LAPTOP, LAPTOP_WITHOUT_GIT, BundleOrigin(OriginKind.WORK_TREE, "other"), COMMIT]
)
ACTIONS = st.sampled_from(["deploy", "deploy", "skip", "roll back", "restore"])


@given(st.lists(st.tuples(ACTIONS, ORIGINS, NAMES, st.integers(0, 11)), min_size=2, max_size=12))
def test_no_sequence_deletes_a_foreign_file(rounds: list[tuple[str, BundleOrigin, tuple[str, str], int]]) -> None:
    with TemporaryDirectory() as root:
        volume = Volume(Path(root))
        for action, origin, names, choice in rounds:
            if action == "roll back" and volume.listings:
                target = choice % len(volume.listings)
            else:
                has_git = origin.kind in (OriginKind.WORK_TREE, OriginKind.COMMIT)
                target = volume.send(origin, *(name if has_git else name.rstrip("+") for name in names if name))
            if action == "skip":
                continue
            if action == "restore":
                volume.last, volume.conflicts = None, ()
            senders, last = volume.read_senders(), volume.last

            remaining = volume.deliver(target)

            successor = volume.listings[target].origin
            for path in senders.keys() - remaining:
                sent = volume.listings[senders[path]]
                (entry,) = (entry for entry in sent.entries if entry.path == path)
                if entry.is_tracked and successor.kind in (OriginKind.WORK_TREE, OriginKind.COMMIT):
                    continue
                assert sent.origin.directory == successor.directory != ""
                assert senders[path] == last
                assert senders[path] < target
