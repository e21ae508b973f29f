"""The names of snapshots, which are on users' disks, and the rule that only one module knows their prefixes."""

import ast
import re
from pathlib import Path

import pytest

import swarmlet
from swarmlet.model import snapshot_names as names
from swarmlet.model.snapshot_names import SnapshotKind, SnapshotName

PREFIXES = {str(SnapshotName(kind, "")) for kind in SnapshotKind} - {""}
PREFIX_PATTERN = re.compile("|".join(sorted(PREFIXES)))


@pytest.mark.parametrize(
    ("built", "on_disk", "kind"),
    [
        (names.name_deploy_snapshot(3, 45), "before-deployment-3-45", SnapshotKind.DEPLOY),
        (names.name_point(60), "point-60", SnapshotKind.POINT),
        (names.UNFINISHED_POINT_NAME, "point-", SnapshotKind.POINT),
        (names.name_replaced_data(2), "before-epoch-2", SnapshotKind.REPLACED),
        (names.name_diverged_data(2), "diverged-epoch-2", SnapshotKind.DIVERGED),
        (names.name_unused_data(2), "unused-epoch-2", SnapshotKind.UNUSED),
        (names.name_backup_snapshot("a1"), "for-backup-a1", SnapshotKind.BACKUP),
        (names.name_clone_snapshot(45), "for-clone-45", SnapshotKind.CLONE),
        (names.name_export_snapshot("a1"), "for-export-a1", SnapshotKind.EXPORT),
        (names.name_migration_snapshot("a1"), "stack-migrate-a1", SnapshotKind.MIGRATION),
    ],
)
def test_a_name_on_disk_keeps_its_spelling_and_kind(built: str, on_disk: str, kind: SnapshotKind) -> None:
    parsed = names.parse_snapshot_name(on_disk)

    assert (built, parsed.kind, str(parsed)) == (on_disk, kind, on_disk)


@pytest.mark.parametrize("name", ["mine", "", "point", "Point-1", "my-point-1", "before_deployment-1", "for-trial-1"])
def test_an_unknown_name_is_a_user_s(name: str) -> None:
    assert names.parse_snapshot_name(name) == (SnapshotKind.NAMED, name)


def test_users_may_choose_all_but_five_prefixes() -> None:
    reserved = {prefix for prefix in PREFIXES if names.find_reserved_prefix(f"{prefix}1") == prefix}

    assert reserved == {"before-deployment-", "point-", "for-backup-", "for-clone-", "for-export-"}


def find_uses_of_prefixes(source: str) -> list[int]:
    """Return the lines that spell a prefix, or that test for one which they have built."""
    if not PREFIX_PATTERN.search(source) and "snapshot_names" not in source:
        return []  # parsing every module is slow
    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and PREFIX_PATTERN.match(node.value):
            lines.append(node.lineno)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("startswith", "removeprefix"):
            arguments = " ".join(map(ast.unparse, node.args))
            if re.search(r"UNFINISHED_POINT_NAME|SnapshotName\(|\bname_\w+\(", arguments):
                lines.append(node.lineno)
    return lines


def test_only_one_module_knows_the_prefixes() -> None:
    package = Path(swarmlet.__file__).parent

    users = [file for file in package.rglob("*.py") if find_uses_of_prefixes(file.read_text())]

    assert users == [Path(names.__file__)]


@pytest.mark.parametrize(
    "source",
    [
        "name.startswith('for-clone-')",
        "f'before-epoch-{epoch}'",
        "name.startswith(snapshot_names.UNFINISHED_POINT_NAME)",
        "name.removeprefix(snapshot_names.name_backup_snapshot(''))",
    ],
)
def test_a_planted_use_of_a_prefix_is_found(source: str) -> None:
    assert find_uses_of_prefixes(source) == [1]
