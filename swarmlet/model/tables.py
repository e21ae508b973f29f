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

    def put(self, name: str, stored: Versioned[Any]) -> None:
        """Insert or replace an object and update the indexes."""
        previous = self.objects.get(name)
        self.objects[name] = stored
        for index in self._indexes:
            entries = index.list_entries(name, stored.value)
            if previous is not None:
                previous_entries = index.list_entries(name, previous.value)
                if previous_entries != entries:
                    self._remove_from_index(index, previous_entries)
            for value, key in entries:
                self.by[index.field].setdefault(value, {})[key] = stored

    def delete(self, name: str) -> None:
        """Remove an object from the table and its indexes, if it exists."""
        removed = self.objects.pop(name, None)
        if removed is not None:
            for index in self._indexes:
                self._remove_from_index(index, index.list_entries(name, removed.value))

    def _remove_from_index(self, index: FieldIndex, entries: list[tuple[Any, Any]]) -> None:
        """Remove (indexed value, secondary key) entries from an index, and drop the buckets that become empty."""
        for value, key in entries:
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
    """For each shared object, the keys of the objects that refer to it. No set is empty."""
    _references: dict[str, frozenset[str]] = field(default_factory=dict)
    """For each object that has references, the keys of the shared objects that it refers to."""

    def referrers_of(self, key: str) -> Set[str]:
        """Return the keys of the objects that refer to a shared object."""
        return self._referrers.get(key, frozenset())

    def references_of(self, key: str) -> Set[str]:
        """Return the keys of the shared objects that an object refers to."""
        return self._references.get(key, frozenset())

    def set_references(self, key: str, shared_keys: Collection[str]) -> None:
        """Replace the set of shared objects that an object refers to."""
        for former_key in self._references.pop(key, ()):
            self._referrers[former_key].discard(key)
            if not self._referrers[former_key]:
                del self._referrers[former_key]
        if shared_keys:
            self._references[key] = frozenset(shared_keys)
        for shared_key in shared_keys:
            self._referrers.setdefault(shared_key, set()).add(key)

    def copy_from(self, other: "ReferenceIndex") -> None:
        """Copy all entries from another index."""
        self._references.update(other._references)
        self._referrers.update({key: set(referrers) for key, referrers in other._referrers.items()})
