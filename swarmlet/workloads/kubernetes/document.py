"""What an export is made of: documents, notes on what they can't say, and values as Kubernetes takes them.

In environment variables, programs, arguments and commands of probes Kubernetes replaces `$(NAME)` by a variable, and
`$$` by `$`. Source: its third_party/forked/golang/expansion; for probes, whose documentation does not tell it,
`runProbe` of the kubelet.
"""

import math
from collections.abc import Iterator
from typing import Any

import yaml
from msgspec import Struct, field

Document = dict[str, Any]
"""A manifest, or a part of one, as it is written."""


class Note(Struct, frozen=True):
    service: str
    key: str
    """As a Compose file calls it."""
    message: str

    def __str__(self) -> str:
        return f"{f'services.{self.service}.{self.key}'.rstrip('.')}: {self.message}"


class Notes(Struct, frozen=True):
    """Of one service; each is told once."""

    service: str
    found: dict[Note, None] = field(default_factory=dict)

    def add(self, key: str, message: str) -> None:
        self.found.setdefault(Note(self.service, key, message))

    def add_if(self, is_said: object, key: str, message: str) -> None:
        """Note it where the key is there at all."""
        if is_said:
            self.add(key, message)


class Exported(Struct, frozen=True):
    documents: tuple[Document, ...]
    notes: tuple[Note, ...]


def said(**fields: Any) -> Document:
    """Without what is not said: None, and empty mappings and lists. A False, a 0 and an empty text stay."""
    return {key: value for key, value in fields.items() if value is not None and value != {} and value != []}


def thousandths(number: int) -> str:
    return str(number // 1000) if number % 1000 == 0 else f"{number}m"


def size(size_bytes: int) -> str:
    for unit, name in ((1024**4, "Ti"), (1024**3, "Gi"), (1024**2, "Mi"), (1024, "Ki")):
        if size_bytes and size_bytes % unit == 0:
            return f"{size_bytes // unit}{name}"
    return str(size_bytes)


def seconds(value: float, least: int = 0) -> int:
    return max(least, math.ceil(value))


def literal(text: str) -> str:
    return text.replace("$", "$$")


def as_yaml(exported: Exported) -> str:
    """For people and `kubectl apply -f -`: the notes as comments first, then the documents."""
    return "".join(_lines(exported))


def _lines(exported: Exported) -> Iterator[str]:
    if exported.notes:
        yield "# What could not be said in these manifests:\n"
    for note in exported.notes:
        yield "".join(f"# {line}\n" for line in str(note).splitlines())
    for document in exported.documents:
        yield "---\n"
        yield yaml.dump(document, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120)


class _Dumper(yaml.SafeDumper):
    """Writes equal parts out each time: anchors would be hard to read and to edit."""

    def ignore_aliases(self, data: object) -> bool:
        return True
