"""The declaration of the images feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.images.component import ImagesComponent
    from swarmlet.features.images.routes import registry

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.images.routes.builds", ["stacks/*/builds"]),
            RouteModule("swarmlet.features.images.routes.catalog", ["images"]),
            RouteModule("swarmlet.features.images.routes.logins", ["registry-logins"]),
            registry.routes,
            RouteModule(
                "swarmlet.features.images.routes.transfers",
                ["images/load", "images/pull", "stacks/*/image-availability"],
            ),
        ],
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
