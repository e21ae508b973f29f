"""The addresses at which a deployed stack can be reached."""

from collections.abc import Iterator
from itertools import chain

from swarmlet.api.schema.stacks import StackView
from swarmlet.client import ApiClient
from swarmlet.errors import SwarmletError
from swarmlet.features.ingress.commands.dns_records import describe_dns
from swarmlet.features.ingress.endpoints import GET_INGRESS
from swarmlet.model.quantities import format_name_list


def summarize_urls(stack: StackView) -> Iterator[str]:
    """Yield one line with a stack's first URLs, if it has any."""
    if urls := list(dict.fromkeys(chain.from_iterable(service.urls for service in stack.services))):
        yield f"  {format_name_list(urls)}"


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
    for host in sorted({route.host for route in routes if route.is_dns_managed}):
        yield f"  {host}: it is in ingress.dns_hosts; 'swarmlet network ingress ls' shows its DNS records"
    public_hosts = sorted({route.host for route in routes if route.is_public and not route.is_dns_managed})
    for line in describe_dns(public_hosts, ingress.public_addresses):
        yield f"  {line}"

    secured = set()
    for service in stack.services:
        if any(url.startswith("https:") for url in service.urls):
            secured.add(service.id)
    trust_lines = {f"  {route.host}: {route.trust}" for route in routes if route.trust and route.service in secured}
    yield from sorted(trust_lines)
