"""The declaration of the images feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.images.component import ImagesComponent
    from swarmlet.features.images.routes import builds, catalog, logins, registry, transfers

    return AgentParts(
        routes=[builds.routes, catalog.routes, logins.routes, registry.routes, transfers.routes],
        components=[ImagesComponent],
    )


IMAGES = Feature(
    _load,
    commands={"image": "swarmlet.features.images.commands"},
    public=(
        "artifacts",
        "backup",
        "building",
        "bundles",
        "catalog",
        "client",
        "commands.progress",
        "distribution.distributor",
        "distribution.placement",
        "endpoints",
        "environment",
        "inspection",
        "pinning",
        "recording",
        "schema",
        "services",
        "signing.signatures",
        "store",
        "upstream.client",
        "upstream.platforms",
        "views",
    ),
)
