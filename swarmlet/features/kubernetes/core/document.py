"""Building blocks of a Kubernetes export: manifests, notes about lost settings, and value formatting.

In environment variables, commands, arguments and probe commands, Kubernetes expands `$(NAME)` to a variable and `$$` to
`$`. Source: Kubernetes' third_party/forked/golang/expansion and, for probes (undocumented), the kubelet's `runProbe`.
"""

import math
import re
from collections.abc import Iterable, Iterator
from typing import Any

import yaml
from msgspec import Struct, field

from swarmlet.model.kubernetes import (
    ExportedFile,
    ExportedImage,
    ExportedVolume,
    ExportedWorkload,
    ExportNote,
    NoteSeverity,
)

BREAKS = NoteSeverity.BREAKS
"""The severity of a note about something that is omitted, or does not work until the user acts."""
LOSES_PROTECTION = NoteSeverity.OPENS
"""The severity of a note about a protection that is lost, or depends on the target cluster."""
DIFFERS = NoteSeverity.DIFFERS
"""The severity of a note about any other difference in behaviour."""
Document = dict[str, Any]
"""A Kubernetes manifest, or a part of one, ready for serialization."""


class ExportNotes(Struct, frozen=True):
    """The warnings for the user about one service's settings that are lost or behave differently in Kubernetes."""

    service: str
    entries: dict[tuple[NoteSeverity, str, str], None] = field(default_factory=dict)
    """An ordered set of (severity, Compose key, message)."""

    def add(self, key: str, message: str, severity: NoteSeverity = DIFFERS) -> None:
        """Add a note about a Compose key, unless the same note exists."""
        self.entries.setdefault((severity, key, message))

    def add_if(self, condition: object, key: str, message: str, severity: NoteSeverity = DIFFERS) -> None:
        """Add a note about a Compose key if `condition` is truthy."""
        if condition:
            self.add(key, message, severity)


class KubernetesExport(Struct, frozen=True):
    """The manifests, notes on what they cannot express, and the content that must be copied for them."""

    documents: tuple[Document, ...]
    notes: tuple[ExportNote, ...]
    images: tuple[ExportedImage, ...]
    files: tuple[ExportedFile, ...]
    volumes: tuple[ExportedVolume, ...]
    workloads: tuple[ExportedWorkload, ...]


def merge_notes(notes_per_service: Iterable[ExportNotes]) -> tuple[ExportNote, ...]:
    """Combine the equal notes of different services, and sort all notes by severity and key."""
    services_by_note: dict[tuple[NoteSeverity, str, str], list[str]] = {}
    for notes in notes_per_service:
        for note in notes.entries:
            services_by_note.setdefault(note, []).append(notes.service)

    merged = []
    for (severity, key, message), names in services_by_note.items():
        service_names = sorted(filter(None, names))  # a note about the whole stack has no service
        merged.append(ExportNote(severity=severity, services=tuple(service_names), key=key, message=message))
    severities = list(NoteSeverity)
    merged.sort(key=lambda note: (severities.index(note.severity), note.key))
    return tuple(merged)


def name_of(document: Document) -> str:
    """Return an object's name in the form that kubectl accepts, such as `service/web`."""
    return f"{document['kind'].lower()}/{document['metadata']['name']}"


def omit_empty(**fields: Any) -> Document:
    """Return the fields as a dict without None values, empty dicts and empty lists. False, 0 and "" are kept."""
    return {key: value for key, value in fields.items() if value is not None and value != {} and value != []}


def format_milli_quantity(number: int) -> str:
    """Format a number of thousandths as a Kubernetes quantity, such as `500m` or `2`."""
    return str(number // 1000) if number % 1000 == 0 else f"{number}m"


def format_byte_quantity(size_bytes: int) -> str:
    """Format a byte count as a Kubernetes quantity with the largest exact unit, such as `256Mi`."""
    for unit, name in ((1024**4, "Ti"), (1024**3, "Gi"), (1024**2, "Mi"), (1024, "Ki")):
        if size_bytes and size_bytes % unit == 0:
            return f"{size_bytes // unit}{name}"
    return str(size_bytes)


def ceil_seconds(value: float, minimum: int = 0) -> int:
    """Round a duration up to whole seconds, and to at least `minimum`."""
    return max(minimum, math.ceil(value))


def escape_dollars(text: str) -> str:
    """Escape `$` so that Kubernetes does not expand variables in the text."""
    return text.replace("$", "$$")


def render_export_yaml(exported: KubernetesExport) -> str:
    """Render an export as YAML for `kubectl apply -f -`, with the notes as leading comments."""
    return "".join(_render_yaml_parts(exported))


def _render_yaml_parts(exported: KubernetesExport) -> Iterator[str]:
    for severity in NoteSeverity:
        notes = [str(note) for note in exported.notes if note.severity is severity]
        yield from _render_comment_section(severity.title(), notes)
    yield from _render_comment_section("Copy before you apply", _list_required_copies(exported))

    for document in exported.documents:
        yield "---\n"
        yield yaml.dump(document, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120)


def _render_comment_section(title: str, entries: list[str]) -> Iterator[str]:
    """Yield a title and its indented entries as YAML comment lines, or nothing if there are no entries."""
    if entries:
        yield f"# {title}:\n"
    for entry in entries:
        for line in entry.splitlines():
            yield f"#   {line}\n"


def _list_required_copies(exported: KubernetesExport) -> list[str]:
    """Describe the images, files and volume data that the user must copy before applying the manifests."""
    copies = []
    for image in exported.images:
        if image.source != image.target:
            copies.append(f"image {image.source} to {image.target}")
    for file in exported.files:
        source = f"{file.source} {file.path}".strip()
        copies.append(f"{file.source_kind} {source} to {file.kind} {file.name}, key {file.key}")
    for volume in exported.volumes:
        if volume.claim:
            copies.append(f"volume {volume.volume} to claim {volume.claim}, directory {volume.sub_path}")
    return copies


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that repeats equal values, because anchors are hard to read and edit."""

    def ignore_aliases(self, data: object) -> bool:
        """Disable YAML anchors for every value."""
        return True

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        """Escape U+0085, which a parser would take for a line break and fold into a space."""
        return super().represent_scalar(tag, value, '"' if "\x85" in value else style)


# kubectl reads unquoted `y`, `1e3` and `089` as booleans and numbers, but PyYAML does not. Declaring such text to be
# floats makes the dumper quote the strings that look like it.
_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(r"([yYnN]|[-+.]*\d[-+.\w]*)$"), None)
