"""The registry through which later features offer the sources of a restore that this feature cannot read itself.

They cannot be passed to a constructor: a backup's restore hooks need the task runner, which needs the volumes.
"""

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.interfaces import Restorer
from swarmlet.model.volumes import RestoreSourceKind


class Restorers:
    """The one restorer for each kind of source."""

    def __init__(self) -> None:
        self._by_kind: dict[RestoreSourceKind, Restorer] = {}

    def register(self, kind: RestoreSourceKind, restorer: Restorer) -> None:
        """Offer a kind of source. Raises `ValueError` if it has a restorer already."""
        if kind in self._by_kind:
            raise ValueError(f"two restorers are registered for the source {kind}")
        self._by_kind[kind] = restorer

    def get(self, kind: RestoreSourceKind) -> Restorer:
        """Return the restorer for a kind of source. Raises `StorageError` if there is none."""
        if kind not in self._by_kind:
            raise StorageError(f"this node cannot restore from a {kind}")
        return self._by_kind[kind]
