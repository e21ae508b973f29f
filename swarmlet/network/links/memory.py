"""What a traffic process leaves to the next one about links, in a file that only its owner reads.

The next one then keeps the routes as they are, and applies its own settings, before any agent has caught up. Blocks.
"""

import os
from pathlib import Path
from typing import NamedTuple

import msgpack
import structlog

from swarmlet.model.ids import NodeId
from swarmlet.network.links.choice import LinkKind, LinkRoster
from swarmlet.network.links.probing import LinkPath

log = structlog.get_logger()

LINKS_NAME = "traffic.links"


class LinkMemory(NamedTuple):
    roster: LinkRoster
    paths: dict[NodeId, LinkPath]

    @classmethod
    def load(cls, directory: Path) -> "LinkMemory":
        try:
            roster, paths = msgpack.unpackb((directory / LINKS_NAME).read_bytes(), use_list=False)
            return cls(
                LinkRoster.of(roster), {id_: LinkPath(LinkKind(kind), mtu) for id_, (kind, mtu) in paths.items()}
            )
        except (OSError, ValueError, TypeError, msgpack.UnpackException) as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("links_not_remembered", problem=str(error), hint="they are set up anew")
            return cls(LinkRoster({}), {})

    def save(self, directory: Path) -> None:
        """Raises `OSError`, and leaves no outdated file then."""
        fresh = directory / f"{LINKS_NAME}.new"
        try:
            with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(msgpack.packb(self))
            fresh.replace(directory / LINKS_NAME)
        except OSError:
            (directory / LINKS_NAME).unlink(missing_ok=True)
            raise
