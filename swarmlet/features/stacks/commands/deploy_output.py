"""The question before a deploy that removes services, and the summary after any deploy."""

from collections.abc import Iterator, Sequence
from http import HTTPStatus

from swarmlet.api.schema.stacks import DeployReply, StackView
from swarmlet.cli.options import DRY_RUN, confirm, is_interactive
from swarmlet.client import ApiClient, ApiError
from swarmlet.compose import ComposeInputs, check_stack
from swarmlet.errors import SwarmletError
from swarmlet.features.ingress.commands.dns_records import describe_dns
from swarmlet.features.ingress.endpoints import GET_INGRESS
from swarmlet.features.stacks.endpoints import GET_STACK


def confirm_removals(client: ApiClient, stack: str, given: ComposeInputs, yes: bool) -> None:
    """Ask on a terminal before removing the deployed services that the Compose files no longer have."""
    if yes or DRY_RUN.get() or not is_interactive():
        return
    try:
        deployed = client.latest.call(GET_STACK, stack).services
    except ApiError as error:
        if error.problem.status == HTTPStatus.NOT_FOUND:
            return
        raise
    parsed = check_stack(stack, given)
    removed = [service.id for service in deployed if service.name not in parsed.services]
    if removed and not parsed.errors:  # a file with errors is rejected, and its services may not have been parsed
        confirm(f"Remove {', '.join(removed)}, which the files and active profiles no longer have?", yes)


def summarize_changes(reply: DeployReply, undelivered: Sequence[str] = ()) -> str:
    """Name what a deploy has changed and removed, and the paths that it could not fully deliver."""
    changed = [service for service in reply.changed if service not in reply.removed]
    changed += [f"the certificate of {host}" for host in reply.imported]
    groups = {"changed": changed, "removed": reply.removed, "not fully delivered": undelivered}
    parts = []
    for verb, names in groups.items():
        if names:
            parts.append(f"{verb}: {', '.join(names)}")
    return "; ".join(parts) or "nothing changed"


def format_endpoints(client: ApiClient, stack: StackView) -> Iterator[str]:
    """Yield a line for each URL and published port of a stack, then the state of its DNS records and certificates."""
    for service in stack.services:
        for url in service.urls:
            yield f"  {service.name}: {url}"
        for port in service.ports:
            yield f"  {service.name}: port {port}" + (", only from the nodes themselves" if port.is_loopback else "")

    routed = {service.id for service in stack.services if service.urls}
    if not routed:
        return
    try:
        ingress = client.call(GET_INGRESS)
    except SwarmletError as error:  # the deploy has succeeded in any case
        yield f"  the DNS records and certificates are unknown: {error}"
        return

    routes = [route for route in ingress.routes if route.service in routed]
    public_hosts = sorted({route.host for route in routes if route.is_public})
    for line in describe_dns(public_hosts, ingress.public_addresses):
        yield f"  {line}"

    secured = set()
    for service in stack.services:
        if any(url.startswith("https:") for url in service.urls):
            secured.add(service.id)
    trust_lines = {f"  {route.host}: {route.trust}" for route in routes if route.trust and route.service in secured}
    yield from sorted(trust_lines)
