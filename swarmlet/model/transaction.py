"""A change of the store: comparisons, and what to write if all of them hold. The shape is etcd's transaction."""

from typing import Any, Generic

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.frozen import Frozen, ModelT, encode


class Compare(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Holds when the object's last modification has this store revision; 0: the key must not exist."""

    key: str
    revision: int


class Put(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    key: str
    value: bytes


class Delete(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Deleting what does not exist is no error and no change."""

    key: str


Operation = Put | Delete


class RequestId(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Makes a retry harmless: a client's sequence number is applied at most once, whatever leader it reaches."""

    client: str
    sequence: int


class Transaction(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    compares: tuple[Compare, ...]
    operations: tuple[Operation, ...]
    request: RequestId | None = None
    reason: str = ""
    """For people who read the event stream: what this change is for."""

    def written(self) -> dict[str, bytes | None]:
        """What each key holds afterwards; None where it is deleted. Of several operations on one the last counts."""
        written = {}
        for operation in self.operations:
            written[operation.key] = operation.value if isinstance(operation, Put) else None
        return written

    def plus(self, other: "Transaction") -> "Transaction":
        """Both or neither."""
        return replace(self, compares=self.compares + other.compares, operations=self.operations + other.operations)

    def given(self, *compares: Compare) -> "Transaction":
        """The same, where these hold too."""
        return replace(self, compares=(*self.compares, *compares))


def put(key: str, value: Frozen) -> Put:
    return Put(key, encode(value))


class Versioned(Struct, Generic[ModelT], frozen=True):
    value: ModelT
    revision: int
    """Store revision of the last modification: what a `Compare` for it must say."""
    created: int = 0
    """Store revision at which it was made."""

    @property
    def key(self) -> str:
        stored: Any = self.value
        key: str = stored.key
        return key

    @property
    def compare(self) -> Compare:
        """Holds while nobody has written it again."""
        return Compare(self.key, self.revision)

    def changed(self, reason: str = "", /, **fields: object) -> Transaction:
        return write(self.value.model_copy(update=fields), self, reason)

    def deleted(self, reason: str = "") -> Transaction:
        return Transaction((self.compare,), (Delete(self.key),), reason=reason)


def write(after: Frozen, before: Versioned[Any] | None, reason: str = "") -> Transaction:
    """Write an object in the place of what was read there; None: of nothing."""
    written = Versioned(after, before.revision if before else 0)
    return Transaction((written.compare,), (put(written.key, after),), reason=reason)
