"""Which changes to a container's accounts are a loss when the container is replaced."""

import os
from pathlib import Path

import pytest

from swarmlet.node.account_files import FILE_BYTES_MAX, list_declared_ids, measure_lost_files
from swarmlet.node.container_files import WritableLayer, measure_layer

ROOT = "root:x:0:0::/root:/bin/sh\n"
ABC = "abc:x:911:911::/config:/bin/false\n"
APP = "app:x:1000:100::/:/bin/sh\n"
IMAGE = {"passwd": ROOT + ABC, "group": "root:x:0:\nabc:x:911:\n", "shadow": "root:*:1::::::\n"}
ADDED = {"passwd": ROOT + ABC + APP}
DECLARED_CHANGES = {
    "an added account": ADDED,
    "an account that each start adds again": {"passwd": ROOT + ABC + APP + APP},
    "useradd": ADDED | {"shadow": IMAGE["shadow"] + "app:!:2::::::\n", "passwd-": ROOT + ABC, ".pwd.lock": ""},
    "usermod and groupmod": {"passwd": ROOT + ABC.replace("911:911", "1000:100"), "group": "root:x:0:\nabc:x:100:\n"},
}
OTHER_CHANGES = {
    "another id": {"passwd": ROOT + ABC + APP + "bob:x:1001:100::/:/bin/sh\n"},
    "a second account with the id": {"passwd": ROOT + ABC + APP + APP.replace("app", "bob")},
    "a password": ADDED | {"shadow": IMAGE["shadow"] + "app:$6$salt$hash:2::::::\n"},
    "a password in the table": {"passwd": ROOT + ABC + APP.replace(":x:", ":$6$salt$hash:")},
    "an empty password": {"passwd": ROOT + ABC + APP.replace(":x:", "::")},
    "root's password": ADDED | {"shadow": "root:$6$salt$hash:2::::::\n"},
    "a shell": {"passwd": ROOT + "abc:x:1000:100::/config:/bin/sh\n"},
    "a member of a group": ADDED | {"group": "root:x:0:app\nabc:x:911:\n"},
    "a deleted account": {"passwd": ROOT + APP},
    "a comment": {"passwd": ROOT + ABC + APP + "# ask Bob\n"},
    "too much to read": {"passwd": ROOT + ABC + APP + "\n" * FILE_BYTES_MAX + "bob:x:1001:100::/:/bin/sh\n"},
}


def build_layer(tmp_path: Path, changes: dict[str, str]) -> WritableLayer:
    """Return a layer over an image whose upper layer has the accounts."""
    for directory, files in {"own": changes, "upper": IMAGE, "lower": {"passwd": ROOT}}.items():
        (tmp_path / directory / "etc").mkdir(parents=True)
        for name, text in files.items():
            (tmp_path / directory / "etc" / name).write_text(text)
    image_directories = [tmp_path / "without-etc", tmp_path / "upper", tmp_path / "lower"]
    return WritableLayer(tmp_path / "own", image_directories=image_directories, declared_ids={"1000", "100"})


@pytest.mark.parametrize("name", DECLARED_CHANGES)
def test_accounts_with_the_declared_ids_are_no_loss_but_are_still_saved(tmp_path: Path, name: str) -> None:
    layer = build_layer(tmp_path, DECLARED_CHANGES[name] | {"secret.key": "1234"})

    assert measure_lost_files(layer).examples == ["/etc/secret.key"]
    assert measure_layer(layer).count == len(DECLARED_CHANGES[name]) + 1


@pytest.mark.parametrize("name", OTHER_CHANGES)
def test_any_other_change_makes_all_account_files_count(tmp_path: Path, name: str) -> None:
    layer = build_layer(tmp_path, OTHER_CHANGES[name])

    assert measure_lost_files(layer).count == len(OTHER_CHANGES[name])


def test_a_link_or_a_pipe_is_not_read(tmp_path: Path) -> None:
    layer = build_layer(tmp_path, ADDED)
    shadow = tmp_path / "own/etc/shadow"

    shadow.symlink_to(tmp_path / "upper/etc/shadow")
    assert measure_lost_files(layer).examples == ["/etc/passwd"]

    shadow.unlink()
    os.mkfifo(shadow)
    assert measure_lost_files(layer).examples == ["/etc/passwd"]


def test_ids_are_declared_by_the_user_and_by_variables_with_such_names() -> None:
    environment = ["PUID=1", "PGID=2", "USER_UID=3", "GROUP_ID=4", "PORT=80", "UUID=81", "UID=bob"]

    assert list_declared_ids("5:staff", environment) == {"1", "2", "3", "4", "5"}
