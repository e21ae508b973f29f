"""`swarmlet network ingress`: list HTTP routes."""

from collections.abc import Iterator

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import is_machine_readable
from swarmlet.features.ingress.commands.cert import TRUST_WORDS
from swarmlet.features.ingress.endpoints import GET_INGRESS
from swarmlet.features.ingress.schema import ingress as schema

app = typer.Typer(name="ingress", no_args_is_help=True, help="List HTTP routes.")


@app.command("ls")
@listing_command
def list_ingress() -> None:
    """List routes, the addresses for DNS records, and floating IPs."""
    ingress = connect().call(GET_INGRESS)
    show_table(
        ingress.routes,
        "host path service tasks http certificate trusted=is_trusted",
        whole=ingress,
        path=lambda route: f"{route.path} (exact)" if route.exact else route.path,
        service=_format_route_target,
        certificate=lambda route: route.certificate or "internal CA",
        trusted=lambda route: TRUST_WORDS[route.is_trusted] if route.trust else "",
        tasks=lambda route: "" if route.redirect or route.denied else f"{route.ready}/{route.desired}",
    )
    if not is_machine_readable():
        print("\n".join(["", *_format_ingress_nodes(ingress), *_format_floating_ips(ingress), *_format_dns(ingress)]))


def _format_route_target(route: schema.IngressRouteView) -> str:
    if route.denied:
        return "denied (403)"
    if route.redirect:
        return f"→ {route.redirect}"
    return f"{route.service}:{route.port}"


def _format_ingress_nodes(ingress: schema.IngressView) -> Iterator[str]:
    answering = [f"{node.node} ({node.address})" for node in ingress.nodes if not node.problems]
    if not ingress.routes:
        yield "No service has an ingress: see docs/guides/ingress.md."
        return
    yield f"Ingress nodes: {', '.join(answering) or 'none'}"
    for node in ingress.nodes:
        if node.problems:
            yield f"{node.node} ({node.address or 'address unknown'}) is not serving: {'; '.join(node.problems)}"
    if ingress.round_robin:
        yield f"DNS round robin: {' '.join(ingress.round_robin)}"


def _format_dns(ingress: schema.IngressView) -> Iterator[str]:
    for name in ingress.dns_names:
        details = filter(None, (" ".join(name.addresses), name.problem or name.note))
        yield f"DNS records of {name.name}: {'; '.join(details)}"


def _format_floating_ips(ingress: schema.IngressView) -> Iterator[str]:
    for vip in ingress.vips:
        standby = ", ".join(vip.standby) or "none"
        yield f"Floating IP {vip.address}: held by {vip.holder or 'no node'}; standby: {standby}"
        for node, problem in vip.problems.items():
            yield f"  {node} can't hold it: {problem}"
