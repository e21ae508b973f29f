"""Tests for the registry of the sources of a restore."""

import pytest

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.restorers import Restorers
from swarmlet.model.volumes import RestoreSourceKind


async def restore_nothing(*_: object) -> None:
    pass


def test_source_is_refused_unless_it_has_a_restorer() -> None:
    restorers = Restorers()
    restorers.register(RestoreSourceKind.BACKUP, restore_nothing)

    assert restorers.get(RestoreSourceKind.BACKUP) is restore_nothing
    with pytest.raises(StorageError, match="cannot restore from a snapshot"):
        restorers.get(RestoreSourceKind.SNAPSHOT)


def test_restorer_cannot_be_replaced() -> None:
    restorers = Restorers()
    restorers.register(RestoreSourceKind.BACKUP, restore_nothing)

    with pytest.raises(ValueError, match="two restorers"):
        restorers.register(RestoreSourceKind.BACKUP, restore_nothing)
