"""The parts of `swarmlet uninstall` that can run without a host of their own. tests/system has the rest."""

from pathlib import Path

from swarmlet.dataplane import launch
from swarmlet.features.machines.install.removal import HELPER_COMMAND_LINE, remove_sudo_rules


def test_only_generated_sudo_rules_are_removed(tmp_path: Path) -> None:
    own = {"swarmlet", "swarmlet-2nd-team"}
    for name in (*own, "swarmlet-1000", "swarmlet-1001.new"):
        (tmp_path / name).touch()

    remove_sudo_rules(tmp_path)
    remove_sudo_rules(tmp_path / "absent")

    assert {path.name for path in tmp_path.iterdir()} == own


def test_the_data_plane_is_recognized_by_the_command_that_starts_it(tmp_path: Path) -> None:
    command_line = "".join(f"{argument}\0" for argument in launch.build_command_line(tmp_path))

    assert HELPER_COMMAND_LINE.match(command_line.encode())
