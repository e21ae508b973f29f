"""The declaration of the scanning feature."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts
    from swarmlet.client import ApiClient


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.scanning.component import ScanningComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.scanning.routes", ["image-scans", "vulnerability-database"])],
        components=[ScanningComponent],
    )


def _scan(client: "ApiClient", stack: str, refused: Sequence[str]) -> None:
    from swarmlet.features.scanning.commands.waiting import scan_refused_images

    scan_refused_images(client, stack, refused)


# "scan-pending" repeats `model.scans.SCAN_PENDING`, because importing that would load pydantic for every command.
SCANNING = Feature(
    _load, subcommands={"image": "swarmlet.features.scanning.commands"}, remedies={"scan-pending": _scan}
)
