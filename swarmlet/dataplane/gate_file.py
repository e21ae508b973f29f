"""Shares the peer admission rules (`PeerAuthorizer`) with draining data plane processes through a file.

A draining process keeps connections for up to a day and has no agent, but must still learn of removed nodes. The
serving process writes every update to the file, and draining processes read it once a second.
"""

import os
from pathlib import Path
from typing import Any

import msgpack
import structlog

from swarmlet.dataplane.plane import DataPlane
from swarmlet.dataplane.protocol.messages import ControlKind

GATE_FILE_NAME = "dataplane.gate"

log = structlog.get_logger()


def save_authorized_peers(directory: Path, admission_rules: tuple[Any, ...]) -> None:
    """Write the peer admission rules atomically. No fsync is needed, since no reader survives a host crash."""
    temporary = directory / f"{GATE_FILE_NAME}.new"
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(msgpack.packb(admission_rules))
        temporary.replace(directory / GATE_FILE_NAME)
    except OSError as error:
        log.warning("peer_gate_not_saved", problem=str(error))


def reload_authorized_peers(directory: Path, plane: DataPlane) -> None:
    """Load the peer admission rules from the file, if it exists, and apply them to the data plane."""
    try:
        plane.apply_message(
            ControlKind.AUTHORIZED_PEERS, msgpack.unpackb((directory / GATE_FILE_NAME).read_bytes(), use_list=False)
        )
    except FileNotFoundError:
        return
    except (OSError, ValueError) as error:
        log.warning("peer_gate_not_read", problem=str(error))
