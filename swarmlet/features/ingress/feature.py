"""The declaration of the ingress feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.ingress.component import CertificatesComponent
    from swarmlet.features.ingress.routes import certificates, ingress

    return AgentParts(routes=[certificates.routes, ingress.routes], components=[CertificatesComponent])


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
