"""The declaration of the ingress feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.ingress.component import CertificatesComponent

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.ingress.routes.certificates", ["certificate-authority", "certificates"]),
            RouteModule("swarmlet.features.ingress.routes.ingress", ["ingress"]),
        ],
        components=[CertificatesComponent],
    )


INGRESS = Feature(
    _load,
    subcommands={"network": "swarmlet.features.ingress.commands"},
    public=(
        "certificates.core.planning",
        "certificates.core.problems",
        "certificates.imports",
        "commands.dns_records",
        "component",
        "dns_failover.core.problems",
        "certificates.trust",
        "endpoints",
        "lookup",
    ),
)
