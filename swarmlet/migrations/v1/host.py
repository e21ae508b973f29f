"""Convert the files that version 1 has left on a host, apart from the Raft log.

Every step can be repeated, and replaces a file atomically, so a conversion that was interrupted simply runs again.

These need no conversion: the node's identity and keys, the audit log, the archives of logs, metrics and crashes, the
caches of keys and bundles, leases and fences, the image store, the trees of volumes, and the labels of containers.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.cluster.pki.trust_file import TRUST_FILE
from swarmlet.migrations.v1.config import convert_settings
from swarmlet.migrations.v1.data_plane import replace_process
from swarmlet.migrations.v1.links import remove_links
from swarmlet.migrations.v1.markers import convert_markers
from swarmlet.node.config import Config
from swarmlet.node.config.live import FILE_NAME as SETTINGS_FILE

PREPARED_FILES = (SETTINGS_FILE, TRUST_FILE)
"""The files of the data directory that `prepare` changes."""
OBSOLETE_FILES = ("receivers", "audit/shipped")
"""A copy of the old state's alert receivers, which the agent writes anew, and the position of the audit log's sink."""


def is_version_1(data_dir: Path) -> bool:
    """Return whether version 1 has written this data directory, and `prepare` has not converted it yet."""
    return _drop_link_keys(_read_object(data_dir / TRUST_FILE))


def prepare(data_dir: Path) -> None:
    """Convert the files that the agent's core needs to start. Raises `OSError`."""
    applied = _read_object(data_dir / SETTINGS_FILE)
    values = applied.get("values", {})
    if convert_settings(values) != values:
        applied["values"] = convert_settings(values)
        write_atomically(data_dir / SETTINGS_FILE, json.dumps(applied).encode())

    # This file comes last, because it tells the directory's version.
    trust = _read_object(data_dir / TRUST_FILE)
    if _drop_link_keys(trust):
        write_atomically(data_dir / TRUST_FILE, json.dumps(trust).encode())


def finish(config: Config) -> None:
    """Convert the other files, once the cluster's state has been converted. No agent of this node may run.

    Blocks, and starts an event loop of its own. Raises `OSError` or `NftablesError`.
    """
    convert_markers(config.volumes.dir)
    asyncio.run(replace_process(config.data_dir))
    remove_links(config.address.port)
    for name in OBSOLETE_FILES:
        with suppress(FileNotFoundError):
            (config.data_dir / name).unlink()
            sync_directory((config.data_dir / name).parent)


def _read_object(path: Path) -> dict[str, Any]:
    """Return a file's JSON object. A missing or damaged file gives an empty one, and is left to the agent."""
    try:
        document = json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return {}
    return document if isinstance(document, dict) else {}


def _drop_link_keys(trust: dict[str, Any]) -> bool:
    """Remove the WireGuard keys from a trust bundle's identities, and return whether it had any."""
    match trust:
        case {"identities": list(identities)}:
            pass
        case _:
            return False

    had_link_keys = False
    for identity in identities:
        match identity:
            case {"keys": {"link": _} as keys}:
                del keys["link"]
                had_link_keys = True
    return had_link_keys
