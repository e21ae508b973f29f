"""Find the scripts and styles that a page references, and tell the files of a build from uploads. Pure."""

import re
from collections.abc import Collection
from contextlib import suppress
from html.parser import HTMLParser

from typing_extensions import override

REFERENCES_MAX = 100
_CODE_SUFFIXES = (".js", ".mjs", ".css", ".map", ".wasm", ".woff", ".woff2", ".ttf")
_FINGERPRINT = re.compile(r"[/._-]((?=[a-f]*\d)[\da-f]{4,}|(?=[\w-]*[\dA-Z])[\w-]{8,}|\d+\.\d+)[/.]")
"""Matches a hash in hexadecimal or base 64, or a version."""


class PageOutline(HTMLParser):
    """The parts of an HTML page that a comparison needs."""

    def __init__(self, body: bytes) -> None:
        super().__init__()
        self.base = ""
        self.references: list[str] = []
        self.has_password_field = False
        with suppress(AssertionError, ValueError):  # the parser's reactions to malformed declarations and numbers
            self.feed(body.decode(errors="replace"))

    @override
    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: (value or "").strip() for name, value in attrs}
        relations = attributes.get("rel", "").lower().split()
        reference = None
        if tag == "script":
            reference = attributes.get("src")
        elif tag == "link" and ("stylesheet" in relations or "modulepreload" in relations):
            reference = attributes.get("href")
        elif tag == "base":
            self.base = self.base or attributes.get("href", "")
        elif tag == "input" and attributes.get("type", "").lower() == "password":
            self.has_password_field = True
        if reference and len(self.references) < REFERENCES_MAX:
            self.references.append(reference)


def is_build_output(path: str, referenced_paths: Collection[str]) -> bool:
    """Return whether a file belongs to one build, given the scripts and styles that the build's pages reference."""
    if path in referenced_paths:
        return True
    # Other sites may embed a file with a stable name.
    if not _FINGERPRINT.search(path) or "upload" in path.lower():
        return False
    # Scripts and styles load further chunks and fonts, which no page references.
    if path.endswith(_CODE_SUFFIXES):
        return True
    # Uploads have random names too, so any other file must share its directory with fingerprinted code.
    directory = "/" + path.split("/")[1] + "/"
    is_file = "." in path.rpartition("/")[2]
    return is_file and any(other.startswith(directory) and _FINGERPRINT.search(other) for other in referenced_paths)
