"""Convert version 1's configuration: a host's `node.toml`, and the cluster's settings.

No key was renamed, and no default has changed. A removed key is dropped only while it has no effect. Otherwise it is an
obstacle, as is a URL with a credential, which is no longer accepted.
"""

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from swarmlet.model.redaction import has_credentials
from swarmlet.node.config.values import format_toml_value

KeyPath = tuple[str, ...]

REMOVED_KEYS = {
    "proxy.direct": (
        "Direct links between tasks (WireGuard, VXLAN and routes) were removed, and the data plane relays all "
        "traffic. Remove the key, and restart the agent. For more throughput, raise proxy.cores."
    ),
    "proxy.unencrypted_networks": "",
    "audit.sink": (
        "Nodes no longer post their audit logs. Export the log with 'swarmlet auth audit --follow', remove the key, "
        "and restart the agent."
    ),
    "audit.sink_token_file": "",
    "audit.sink_ca_file": "",
    "ingress.acme.dns_command": (
        "DNS challenges no longer run a program. Remove the key, and after the upgrade set ingress.acme.dns_from to "
        "a secret with your DNS provider. Issued certificates stay valid meanwhile."
    ),
}
"""What to do about each removed key that is in use. A key without advice only qualified another removed key."""

URL_KEYS = {
    "logs.sink": "Move it to a secret with headers, and name that in logs.headers_from.",
    "scanning.database_url": "Use a URL without it, or \"\" and 'swarmlet image db import'.",
    "ingress.acme.directory": "Use a URL without it.",
}
"""What to do about each URL that contains a credential."""


def list_obstacles(text: str) -> list[str]:
    """Return a message for each key of a `node.toml` that prevents its conversion."""
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        return [f"The configuration is not valid TOML: {error}. Correct it."]
    return _list_obstacles(document)


def convert_config(text: str) -> str:
    """Return a `node.toml` in the present format. The lines of removed keys become comments.

    Use the result only if `list_obstacles` finds nothing. Invalid TOML is returned as it is, for the loader to report.
    """
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError):
        return text
    if _drop_removed_keys((), document) == document:
        return text
    return "".join(_convert_statement(statement) for statement in _split_statements(text))


def list_setting_obstacles(values: Mapping[str, str]) -> list[str]:
    """Return a message for each of the cluster's settings, given as TOML values, that prevents their conversion."""
    return list_obstacles("".join(f"{key} = {text}\n" for key, text in values.items()))


def convert_settings(values: Mapping[str, str]) -> dict[str, str]:
    """Return the cluster's settings without the removed keys. Call `list_setting_obstacles` first."""
    return {key: text for key, text in values.items() if key not in REMOVED_KEYS}


def _list_obstacles(document: Mapping[str, Any]) -> list[str]:
    obstacles = []
    for key, advice in REMOVED_KEYS.items():
        if advice and _look_up(document, key):
            obstacles.append(f"{key} is set. {advice}")
    for key, advice in URL_KEYS.items():
        url = _look_up(document, key)
        if isinstance(url, str) and has_credentials(url):
            obstacles.append(f"{key} contains a credential, which every node would store. {advice}")
    return obstacles


def _look_up(document: Mapping[str, Any], key: str) -> object:
    value: object = document
    for name in key.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value


@dataclass(frozen=True, slots=True)
class _Statement:
    """The lines of one assignment, table header, comment or blank line."""

    text: str
    table: KeyPath
    assigned: dict[str, Any]
    """What an assignment adds to its table."""


def _split_statements(text: str) -> Iterator[_Statement]:
    """Split a valid document. A statement ends at the first line with which it parses."""
    table: KeyPath = ()
    pending = ""
    lines = text.split("\n")
    for number, line in enumerate(lines, start=1):
        pending += line if number == len(lines) else f"{line}\n"
        try:
            parsed = tomllib.loads(pending)
        except tomllib.TOMLDecodeError:
            continue
        if pending.lstrip().startswith("["):
            table = _read_header(parsed)
            parsed = {}
        yield _Statement(pending, table, parsed)
        pending = ""


def _read_header(parsed: object) -> KeyPath:
    path: KeyPath = ()
    while isinstance(parsed, dict) and parsed:
        ((name, parsed),) = parsed.items()
        path += (name,)
    return path


def _convert_statement(statement: _Statement) -> str:
    remaining = _drop_removed_keys(statement.table, statement.assigned)
    if remaining == statement.assigned:
        return statement.text

    lines = statement.text.removesuffix("\n").split("\n")
    comment = "".join(f"# {line}\n" for line in lines)
    # An inline table may have other keys beside the removed ones.
    return comment + "".join(_format_assignments((), remaining))


def _drop_removed_keys(path: KeyPath, table: Mapping[str, Any]) -> dict[str, Any]:
    remaining = {}
    for name, value in table.items():
        key_path = (*path, name)
        if ".".join(key_path) in REMOVED_KEYS:
            continue
        if not isinstance(value, dict) or not value:
            remaining[name] = value
        elif inner := _drop_removed_keys(key_path, value):
            remaining[name] = inner
    return remaining


def _format_assignments(path: KeyPath, table: Mapping[str, Any]) -> Iterator[str]:
    """Yield dotted keys, which unlike an inline table do not conflict with the table's other assignments."""
    for name, value in table.items():
        if isinstance(value, dict) and value:
            yield from _format_assignments((*path, name), value)
        else:
            yield f"{'.'.join((*path, name))} = {format_toml_value(value)}\n"
