"""`swarmlet uninstall` states what it deletes, and keeps data unless it is forced."""

from pathlib import Path

import pytest

from swarmlet.features.machines.install import removal
from tests.cli.test_losses import run_command


def test_purging_data_needs_force(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = removal.HostData(*(tmp_path / f"swarmlet-{name}" for name in removal.HostData._fields))
    for directory in data:
        directory.mkdir()
    (data.volumes / "rows").touch()
    (data.images / "layer").touch()
    uninstalled = list[object]()
    # The real functions would change the host on which the tests run.
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(removal, "locate_data", lambda: data)
    monkeypatch.setattr(removal, "uninstall_host", lambda *arguments: uninstalled.append(arguments))

    failures = [run_command(f"uninstall --purge {options}") for options in ("--yes", "--dry-run", "--force")]
    declined = run_command("uninstall --purge --force", typed="n\n")
    dry_run = run_command("uninstall --purge --force --dry-run")
    assert all(outcome.has_failed for outcome in (*failures, declined)) and not dry_run.has_failed
    assert uninstalled == []

    done = run_command("uninstall --purge --force --yes")
    assert len(uninstalled) == 1
    assert all(outcome.losses == done.losses for outcome in (*failures, declined, dry_run))
    assert [line for line in done.losses if "ONLY COPY" in line] == [f"loss (ONLY COPY): {data.volumes} is deleted."]
