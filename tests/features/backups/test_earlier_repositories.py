"""Real restic on a volume's repository with version 1's password and tags."""

import hmac
import json
from base64 import urlsafe_b64encode
from pathlib import Path

import pytest

from lab.outbound import LOOPBACK_RULES
from swarmlet.features.backups.core.listings import Location, merge_listings
from swarmlet.features.backups.dumps import Write
from swarmlet.features.backups.node_repository import choose_directory
from swarmlet.features.backups.repositories import accept_earlier_password, list_backups
from swarmlet.features.backups.restic import WrongPassword, open_restic
from swarmlet.model.backups import RepositoryAccess, VolumeBackups
from swarmlet.model.ids import NO_NODE
from tests.features.backups.support import a_backup

RECORD = VolumeBackups(name="shop_data", stack="shop", created_at=0)


async def write_dump(write: Write) -> None:
    await write(b"rows")


@pytest.mark.cluster
@pytest.mark.needs("restic")
async def test_its_backups_are_listed_and_deleted(tmp_path: Path) -> None:
    access = RepositoryAccess(url=str(tmp_path), password="main")
    password = hmac.digest(b"main", b"volumes/shop/shop_data", "sha256").hex()
    fields = a_backup("v", 1).model_dump(mode="json", exclude={"id", "repository", "copies", "test"})
    tag = urlsafe_b64encode(json.dumps({**fields, "of_a_later_version": 1}).encode()).decode()
    async with open_restic(LOOPBACK_RULES, access.model_copy(update={"password": password})) as restic:
        await restic.prepare()
        snapshot_id, _ = await restic.store_stream("dump", "v", write_dump)
        await restic.mark_complete(snapshot_id, f"record={tag}")

    async with open_restic(LOOPBACK_RULES, access) as restic:
        with pytest.raises(WrongPassword):
            await restic.list_snapshots()
        accept_earlier_password(restic, access, RECORD)
        (backup,) = await list_backups(restic, "default", NO_NODE)
        assert backup.copies == {NO_NODE: backup.id}

        await restic.forget([backup.id])
        assert await restic.list_snapshots() == []


def test_its_directory_on_a_node_is_still_found_once_the_passwords_id_is_known(tmp_path: Path) -> None:
    assert choose_directory(tmp_path, "", "write") == tmp_path
    assert choose_directory(tmp_path, "0123456789ab", "read") == tmp_path


def test_a_backup_that_the_migration_has_put_in_another_set_is_not_recorded_twice() -> None:
    listed = a_backup("v", 1)
    record = RECORD.model_copy(update={"backups": (listed.model_copy(update={"set_id": "joined"}),)})

    (merged,) = merge_listings([record], {Location(record.name, "default", NO_NODE): [listed]})

    assert [backup.set_id for backup in merged.backups] == ["joined"]
