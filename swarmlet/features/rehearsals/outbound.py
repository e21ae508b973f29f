"""Find the destinations that a clone has tried to reach, and that only its isolation has denied.

The data planes count every failed lookup of an isolated service. Names that would fail in production too are left out
here. No outside name is resolved to find that out, because a lookup can carry data out of the clone.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.dataplane.protocol.directory import ALL_TASKS, DOMAIN, ServiceDirectory, ServiceEntry
from swarmlet.features.rehearsals.task_http import CloneUnreachable
from swarmlet.model.ids import NO_NODE, StackName, service_id
from swarmlet.model.spec import ServiceSpec, default_network_name
from swarmlet.network.routing.routes import build_service_record
from swarmlet.network.routing.stats_rpc import BLOCKED_ATTEMPTS, BlockedAttempts, BlockedQuery
from swarmlet.workloads.stack_isolation.derivation import collect_specs

_LOCAL_SUFFIXES = (f".{DOMAIN}", ".arpa", ".localhost", ".localdomain", ".invalid", ".dns.podman")


async def count_blocked_attempts(
    agent: AgentContext, network: PeerNetwork, clone: StackName, specs: Mapping[str, ServiceSpec]
) -> dict[str, Counter[str]]:
    """Return how often each service of a clone has been denied each name or `ADDRESS:PORT` so far.

    `specs` are those of the original stack in the release under test. Their networks
    decide what production could reach. Raises `SwarmletError` if a node of the clone cannot be reached.
    """
    state = agent.consensus.replica.state
    if clone not in state.clones:
        raise CloneUnreachable("the clone has been removed")
    parent = state.clones[clone].value.parent
    copies = collect_specs(state, clone)
    records = [build_service_record(service, state) for service in state.services]
    directory = ServiceDirectory(filter(None, records))
    nodes = set()
    for name in copies:
        nodes |= {stored.value.node for stored in state.tasks_of(service_id(clone, name))}
    calls = [network.call(node, BLOCKED_ATTEMPTS, BlockedQuery(clone)) for node in nodes - {NO_NODE}]
    reports: list[BlockedAttempts] = await run_all(*calls)

    attempts = {name: Counter[str]() for name in copies}
    for name, copy in copies.items():
        original = specs.get(name)
        networks = original.networks if original and original.networks else {default_network_name(parent): ()}
        client = ServiceEntry(service_id(parent, name), "", networks, isolated=bool(original and original.isolated))
        for report in reports:
            counts = report.counts.get(service_id(clone, name), {})
            search_domains = [*copy.template.options.dns_search, *report.search_domains]
            for queried, count in counts.items():
                destination = strip_search_domain(queried, search_domains, counts)
                if is_open_to_production(destination, client, directory, state.stacks):
                    attempts[name][destination] += count
    return attempts


def strip_search_domain(name: str, search_domains: Iterable[str], queried_names: Collection[str]) -> str:
    """Return the name that a program asked for, before its resolver appended a search domain."""
    for domain in sorted(search_domains, key=len, reverse=True):
        short_name = name.removesuffix("." + domain.lower().rstrip("."))
        # Resolvers try a name with a dot unchanged first, but may never get to try a single label.
        if short_name != name and ("." not in short_name or short_name in queried_names):
            return short_name
    return name


def is_open_to_production(
    destination: str, client: ServiceEntry, directory: ServiceDirectory, stacks: Collection[str]
) -> bool:
    """Return whether a service of the original stack would be allowed to reach a destination."""
    service = directory.resolve_service(destination, client) or directory.resolve_tasks(destination, client, {})[1]
    if service is not None:
        # A clone resolves the short names of its own services, unless the release has removed them.
        names_stack = client.stack in destination.replace(service.names[1], "", 1)
        return service.stack != client.stack or names_stack
    first_label, _, domain = destination.partition(".")
    is_task_list = first_label == ALL_TASKS and "." not in domain
    is_cluster_name = not domain or domain in stacks or domain in client.networks or is_task_list
    return not (client.isolated or is_cluster_name or destination.endswith(_LOCAL_SUFFIXES))
