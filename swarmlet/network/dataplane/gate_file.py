"""How a removal reaches traffic processes that drain: they keep connections for up to a day, and have no agent.

The process that serves writes each gate that it is told to a file; the others read that once a second.
"""

import os
from pathlib import Path
from typing import Any

import msgpack
import structlog

from swarmlet.network.dataplane.plane import DataPlane
from swarmlet.network.protocol.messages import ControlKind

GATE_NAME = "traffic.gate"

log = structlog.get_logger()


def save_gate(directory: Path, gate: tuple[Any, ...]) -> None:
    """Nothing is synced: no reader outlives a crash of the host."""
    fresh = directory / f"{GATE_NAME}.new"
    try:
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(msgpack.packb(gate))
        fresh.replace(directory / GATE_NAME)
    except OSError as error:
        log.warning("gate_not_saved", problem=str(error))


def follow_gate(directory: Path, plane: DataPlane) -> None:
    try:
        plane.hear(ControlKind.GATE, msgpack.unpackb((directory / GATE_NAME).read_bytes(), use_list=False))
    except FileNotFoundError:
        return
    except (OSError, ValueError) as error:
        log.warning("gate_not_read", problem=str(error))
