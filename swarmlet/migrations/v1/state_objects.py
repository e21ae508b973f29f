"""The objects of a version 1 store as plain data, which the other `state_*` modules convert in place.

Version 1 omits default values, as the present format does. So a field that is absent has version 1's default.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgpack
from pydantic import ValidationError

from swarmlet.cluster.store.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.kinds import KINDS, SHARED_PREFIXES
from swarmlet.model.tables import REFERENCE_EXT_TYPE

STACK_REVISIONS = "stack-revisions/"
GIT_RUNS = "git-runs/"
Plain = dict[str, Any]
"""An object, or a part of one, as msgpack decodes it."""


class StateNotConvertible(SwarmletError):
    """A cluster state of version 1 cannot be converted. Nothing has been changed."""


class PlainObjects:
    """All objects of a store. Each has its own copy of the templates and specs that it refers to."""

    def __init__(self, store: Store) -> None:
        """Decode a store. Raises `StateNotConvertible`."""
        self._store = store
        self.tables: dict[str, dict[str, Plain]] = {}
        """By key prefix, then by name."""
        for prefix in (*KINDS, STACK_REVISIONS, GIT_RUNS):
            if prefix not in SHARED_PREFIXES:
                keys = (stored.key for stored in store.scan(prefix))
                self.tables[prefix] = {key.removeprefix(prefix): self._decode_object(key) for key in keys}

    def __getitem__(self, prefix: str) -> dict[str, Plain]:
        return self.tables[prefix]

    def find_created_revision(self, key: str) -> int:
        """Return the store revision that has created an object, or 0 if it does not exist."""
        stored = self._store.get(key)
        return stored.created_revision if stored else 0

    def list_stack_revisions(self, stack: str) -> list[Plain]:
        """Return a stack's history, oldest first."""
        revisions = [revision for revision in self[STACK_REVISIONS].values() if revision["stack"] == stack]
        return sorted(revisions, key=lambda revision: revision["number"])

    def _decode_object(self, key: str) -> Plain:
        with blame(key):
            return self._decode(key)

    def _decode(self, key: str) -> Plain:
        stored = self._store.get(key)
        if stored is None:
            raise ValueError(f"{key} does not exist")
        plain: Plain = msgpack.unpackb(stored.value, ext_hook=self._resolve)
        return plain

    def _resolve(self, code: int, data: bytes) -> Plain:
        if code != REFERENCE_EXT_TYPE:
            raise ValueError("it is already converted")
        return self._decode(data.decode())


@contextmanager
def blame(key: str) -> Iterator[None]:
    """Turn an error about unexpected data into `StateNotConvertible`, which names the object and quotes no value."""
    try:
        yield
    except ValidationError as error:
        fault = error.errors(include_url=False, include_input=False)[0]
        place = ".".join(map(str, fault["loc"]))
        raise _refuse(key, f"{place}: {fault['msg']}" if place else fault["msg"]) from None
    except KeyError as error:
        raise _refuse(key, f"it lacks {error}") from None
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise _refuse(key, str(error)) from error


def drop_fields(plain: Plain | None, *names: str) -> None:
    """Remove fields from an object, if it has them."""
    for name in names:
        if plain is not None:
            plain.pop(name, None)


def select_fields(plain: Mapping[str, Any], *names: str) -> Plain:
    """Return those of the named fields that an object has."""
    return {name: plain[name] for name in names if name in plain}


def _refuse(key: str, cause: str) -> StateNotConvertible:
    return StateNotConvertible(
        f"The cluster's state was not converted, because {key} does not fit this version ({cause}). "
        "Change or remove that object with the earlier version, and try again."
    )
