"""`swarmlet network ingress`: list HTTP routes."""

from collections.abc import Iterator

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import is_machine_readable
from swarmlet.features.ingress.endpoints import GET_INGRESS
from swarmlet.features.ingress.schema import ingress as schema

app = typer.Typer(name="ingress", no_args_is_help=True, help="List HTTP routes.")


@app.command("ls")
@listing_command
def list_ingress() -> None:
    """List routes, the addresses for DNS records, and floating IPs."""
    found = connect().call(GET_INGRESS)
    show_table(
        found.routes,
        "host path service tasks http certificate",
        whole=found,
        path=lambda place: f"{place.path} (exact)" if place.exact else place.path,
        service=_format_route_target,
        certificate=lambda place: place.certificate or "internal CA",
        tasks=lambda place: "" if place.redirect or place.denied else f"{place.ready}/{place.desired}",
    )
    if not is_machine_readable():
        print("\n".join(["", *_format_ingress_nodes(found), *_format_floating_ips(found)]))


def _format_route_target(place: schema.IngressRouteView) -> str:
    if place.denied:
        return "denied (403)"
    if place.redirect:
        return f"→ {place.redirect}"
    canary = f", {place.canary_percent} % {place.canary}" if place.canary else ""
    return f"{place.service}:{place.port}{canary}"


def _format_ingress_nodes(ingress: schema.IngressView) -> Iterator[str]:
    answering = [f"{node.node} ({node.address})" for node in ingress.nodes if not node.problems]
    if not ingress.routes:
        yield "No service has an ingress: see docs/guides/ingress.md."
        return
    yield f"Ingress nodes: {', '.join(answering) or 'none'}"
    for node in ingress.nodes:
        if node.problems:
            yield f"{node.node} ({node.address}) is not serving: {'; '.join(node.problems)}"
    if ingress.round_robin:
        yield f"DNS round robin: {' '.join(ingress.round_robin)}"


def _format_floating_ips(ingress: schema.IngressView) -> Iterator[str]:
    for vip in ingress.vips:
        standby = ", ".join(vip.standby) or "none"
        yield f"Floating IP {vip.address}: held by {vip.holder or 'no node'}; standby: {standby}"
        for node, problem in vip.problems.items():
            yield f"  {node} can't hold it: {problem}"
