"""Indexed object tables and reference tracking, the building blocks of `ClusterState`."""

from collections.abc import Collection, Set
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct, field

from swarmlet.model.kinds import FieldIndex, ObjectKind
from swarmlet.model.transaction import Versioned

REFERENCE_EXT_TYPE: Final = 1
"""The msgpack extension type that holds the key of a shared object in place of its value (`references`)."""


@dataclass(init=False, repr=False)
class ObjectTable:
    """The objects of one kind, with their secondary indexes."""

    kind: ObjectKind
    objects: dict[Any, Versioned[Any]]
    """Keyed by name. Read-only for callers, as is `by`."""
    by: dict[str, dict[Any, dict[Any, Versioned[Any]]]]
    """Keyed by indexed field, then field value, then object name or the index's secondary key.

    No inner mapping is empty.
    """

    def __init__(self, kind: ObjectKind) -> None:
        self.kind = kind
        self.objects = {}
        self.by = {indexed: {} for indexed in kind.all_indexes}
        self._indexes = tuple(kind.all_indexes.values())

    def put(self, name: str, after: Versioned[Any]) -> None:
        """Insert or replace an object and update the indexes."""
        before = self.objects.get(name)
        self.objects[name] = after
        for index in self._indexes:
            places = index.list_places(name, after.value)
            if before is not None:
                former_places = index.list_places(name, before.value)
                if former_places != places:
                    self._remove_from_index(index, former_places)
            for value, key in places:
                self.by[index.field].setdefault(value, {})[key] = after

    def delete(self, name: str) -> None:
        """Remove an object from the table and its indexes, if it exists."""
        before = self.objects.pop(name, None)
        if before is not None:
            for index in self._indexes:
                self._remove_from_index(index, index.list_places(name, before.value))

    def _remove_from_index(self, index: FieldIndex, places: list[tuple[Any, Any]]) -> None:
        for value, key in places:
            bucket = self.by[index.field][value]
            del bucket[key]
            if not bucket:
                del self.by[index.field][value]

    def copy_from(self, other: "ObjectTable") -> None:
        """Copy all entries from another table. The objects are immutable and therefore shared."""
        self.objects.update(other.objects)
        for indexed, index in other.by.items():
            self.by[indexed].update({value: dict(bucket) for value, bucket in index.items()})


class ReferenceIndex(Struct):
    """A two-way index of which objects refer to which shared objects, by key."""

    _referrers: dict[str, set[str]] = field(default_factory=dict)
    """No set is empty."""
    _refers: dict[str, frozenset[str]] = field(default_factory=dict)

    def referrers_of(self, key: str) -> Set[str]:
        """Return the keys of the objects that refer to a shared object."""
        return self._referrers.get(key, frozenset())

    def references_of(self, key: str) -> Set[str]:
        """Return the keys of the shared objects that an object refers to."""
        return self._refers.get(key, frozenset())

    def set_references(self, key: str, refers: Collection[str]) -> None:
        """Replace the set of shared objects that an object refers to."""
        for former in self._refers.pop(key, ()):
            self._referrers[former].discard(key)
            if not self._referrers[former]:
                del self._referrers[former]
        if refers:
            self._refers[key] = frozenset(refers)
        for part in refers:
            self._referrers.setdefault(part, set()).add(key)

    def copy_from(self, other: "ReferenceIndex") -> None:
        """Copy all entries from another index."""
        self._refers.update(other._refers)
        self._referrers.update({key: set(referrers) for key, referrers in other._referrers.items()})
