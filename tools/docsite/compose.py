"""Generate the key tables of the Compose reference from the parser's declarations.

The page is committed with its tables, so that it is readable in a checkout. The prose around them is hand-written.
"""

import ast
import inspect
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from swarmlet.compose.keys import ComposeKey, ComposeMapping, KeySupport
from swarmlet.compose.top_level import KEYS

COMPOSE_PAGE = Path(__file__).parents[2] / "docs/reference/compose.md"
_NO_EFFECT = re.compile(r"^ha(s|ve) no effect[,:] ")
"""The start of most warnings, which the page says once above their table."""


def with_current_tables(page: str) -> str:
    """Return the page with the rows of its three key tables regenerated."""
    rows_by_heading = {
        "Supported": _supported_rows(),
        "Accepted with a warning": _unsupported_rows(KeySupport.WARNED),
        "Refused": _unsupported_rows(KeySupport.REFUSED),
    }
    for heading, rows in rows_by_heading.items():
        (table,) = re.finditer(rf"(?ms)^## {heading}\n.*?^\|---\|---\|\n((?:\|[^\n]*\n)*)", page)
        page = page[: table.start(1)] + "".join(rows) + page[table.end(1) :]
    return page


def _supported_rows() -> Iterator[str]:
    """Yield a row for each supported key. Keys that a second section shares get one row that refers to the first."""
    descriptions = dict(_docstrings(ComposeMapping))
    first_paths: dict[ComposeKey[Any], str] = {}
    paths_by_row: dict[tuple[str, str], list[str]] = {}  # by the row's key or section, and its text
    for path, key in KEYS.items():
        if key.support is not KeySupport.SUPPORTED:
            continue
        if key not in descriptions:
            raise ValueError(f"the Compose key {path} needs a docstring below its declaration")
        first_path = first_paths.setdefault(key, path)
        if first_path == path:
            paths_by_row[path, descriptions[key]] = [path]
        else:
            section, first_section = _find_sections(path, first_path)
            paths_by_row.setdefault((section, f"As under `{first_section}`."), []).append(path)
    for (_, text), paths in paths_by_row.items():
        yield _row([f"`{path}`" for path in paths], text)


def _find_sections(path: str, other_path: str) -> tuple[str, str]:
    """Return two key paths without the keys at their ends that they have in common."""
    keys, other_keys = path.split("."), other_path.split(".")
    while keys[-1] == other_keys[-1] != "*" and min(len(keys), len(other_keys)) > 1:
        keys.pop()
        other_keys.pop()
    return ".".join(keys), ".".join(other_keys)


def _unsupported_rows(support: KeySupport) -> Iterator[str]:
    """Yield a row for each reason why keys are ignored or refused."""
    entries_by_reason: dict[str, list[str]] = {}
    for path, key in KEYS.items():
        if key.support is support:
            parts = f"<br>including: {', '.join(f'`{part}`' for part in key.parts)}" if key.parts else ""
            reason = _NO_EFFECT.sub("", key.why)
            entries_by_reason.setdefault(reason, []).append(f"`{path}`{parts}")
    for reason, entries in entries_by_reason.items():
        yield _row(entries, reason)


def _row(entries: list[str], text: str) -> str:
    return f"| {'<br>'.join(entries)} | {text} |\n"


def _docstrings(base: type[ComposeMapping]) -> Iterator[tuple[ComposeKey[Any], str]]:
    """Yield the documented keys of swarmlet's subclasses, with their docstrings on one line."""
    for fields in base.__subclasses__():
        if not fields.__module__.startswith("swarmlet."):
            continue
        (definition,) = ast.parse(inspect.getsource(fields)).body
        assert isinstance(definition, ast.ClassDef)
        for statements in pairwise(definition.body):
            match statements:
                case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                    if isinstance(key := vars(fields)[name], ComposeKey):
                        yield key, " ".join(text.split())
        yield from _docstrings(fields)
