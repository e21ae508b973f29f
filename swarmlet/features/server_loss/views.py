"""Put the predicted loss of a server into words, with the one next step."""

from collections import Counter
from collections.abc import Sequence
from math import inf

from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backup_records.schedules import advise_destination
from swarmlet.features.server_loss.impact import is_serving
from swarmlet.features.server_loss.outcomes import LostWrites, Outage, Weakness
from swarmlet.features.server_loss.prediction import ServerLoss, predict_losses
from swarmlet.features.server_loss.schema import ServerLossView, StackLossView
from swarmlet.model.dns_names import DNS_NAMES, find_domain
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_duration, format_name_list
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.dependencies import find_dependencies
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, node_name

VOTERS_MIN = 3
_NEXT_STEPS = {
    Weakness.ONE_SERVER: "To keep {subject} up, run its replicas on two servers.",
    Weakness.APART: "To have both fail over together, run 'swarmlet volume move {subject}'.",
    Weakness.REPLICA_BEHIND: "No replica is in sync. See 'swarmlet volume inspect {subject}'.",
    Weakness.MAX_LAG: "Raise 'max_lag' of volume {subject}, which is too short for a failover.",
    Weakness.NO_LEASE: "Deploy the stack of {subject} again, so that its task gets a lease.",
    Weakness.NO_PLACE: "Make room for {subject} on another server, or relax its placement rules.",
    Weakness.ONE_COPY: "Write 'x-swarmlet: {{survive: server}}' at the top level of its Compose file.",
    Weakness.UNREPLICABLE: "Move the data in {subject} to a volume that the stack can replicate.",
}


def build_loss_views(inputs: ReconcileInput) -> list[StackLossView]:
    """Return the prediction for each stack, the worst first."""
    predictions = predict_losses(inputs)
    stacks = sorted(predictions, key=lambda stack: [loss.severity for loss in predictions[stack][:1]], reverse=True)
    has_floating_ip = _has_floating_ip(inputs)
    return [_build_view(inputs, stack, predictions[stack], has_floating_ip=has_floating_ip) for stack in stacks]


def _build_view(
    inputs: ReconcileInput, stack: StackName, losses: Sequence[ServerLoss], *, has_floating_ip: bool
) -> StackLossView:
    services = list_services(inputs.state, stack)
    servers = [_build_server_view(inputs, services, loss) for loss in losses]
    sentences = [f"The loss of any one server takes no service of {stack} down, and loses none of its data."]
    next_step = ""
    if servers:
        sentences = [servers[0].summary]
        next_step = _choose_next_step(inputs, stack, services, losses[0])
    if len(servers) > 1:
        sentences.append(f"{stack} also depends on {format_name_list([server.node for server in servers[1:]])}.")

    is_public = any(service.spec.ingress or service.spec.template.published_ports for service in services)
    is_down_anyway = bool(servers) and servers[0].outage is Outage.UNTIL_RETURN
    if is_public and not has_floating_ip and not is_down_anyway:
        if _has_dns_failover(inputs, services):
            sentences.append("Clients that use the lost server's address get no answer until DNS has dropped it.")
        else:
            sentences.append("Clients that use the lost server's address get no answer.")
            next_step = next_step or "Publish the addresses of several servers, with DNS failover or a floating IP."
    return StackLossView(stack=stack, summary=" ".join(sentences), next_step=next_step, servers=servers)


def _build_server_view(inputs: ReconcileInput, services: Sequence[Service], loss: ServerLoss) -> ServerLossView:
    dependents = list[str]()
    for service in services:
        is_running = service.id not in loss.downtime_s and not is_init_service(service.spec) and not service.spec.job
        if is_running and any(other.id in loss.downtime_s for other in find_dependencies(inputs.state, [service])):
            dependents.append(service.id)

    node = node_name(inputs.state, loss.node)
    downtime_s = max(loss.downtime_s.values(), default=0.0)
    names = [service for service, service_s in loss.downtime_s.items() if service_s == inf] or list(loss.downtime_s)
    subject = f"{format_name_list(names)} {'is' if len(names) == 1 else 'are'} down"
    if loss.outage is Outage.NONE:
        outage = f"no service of {services[0].stack} is down"
    elif loss.outage is Outage.TEMPORARY:
        outage = f"{subject} for about {format_duration(round(downtime_s))} plus the time to start"
    elif is_available(inputs, loss.node) and not any(_is_up(inputs, name) for name in names):
        outage = f"{format_name_list(names)}, not ready even now, cannot start until it returns"
    else:
        outage = f"{subject} until it returns"
    if dependents:
        outage += f", which also affects {format_name_list(dependents)}"
    condition = f"If {node} is lost" if is_available(inputs, loss.node) else f"Without {node}, which is away"
    summary = f"{condition}, {outage}. {_describe_lost_writes(inputs, loss)}"
    if loss.is_apart:
        summary += " The database is on another server, and may keep rows whose files are lost with those seconds."

    return ServerLossView(
        node=node,
        outage=loss.outage,
        downtime_s=None if downtime_s == inf else downtime_s,
        services=list(loss.downtime_s),
        dependents=dependents,
        lost_writes=loss.write_loss.kind,
        data_at=loss.write_loss.data_at,
        weakness=loss.cause.weakness if loss.cause else None,
        summary=summary,
    )


def _is_up(inputs: ReconcileInput, service: ServiceId) -> bool:
    return any(is_serving(inputs, task.value) for task in inputs.state.tasks_of(service))


def _describe_lost_writes(inputs: ReconcileInput, loss: ServerLoss) -> str:
    kind, data_at = loss.write_loss
    age = format_duration(round(max(0.0, inputs.now - (data_at or 0.0))))
    return {
        LostWrites.NONE: "No data is lost.",
        LostWrites.UNCONFIRMED: (
            "No write that the HTTP ingress has acknowledged is lost, but WebSockets, published ports, writes during a "
            "GET and background work may lose seconds."
        ),
        LostWrites.LAST_SECONDS: "The last seconds of writes are lost.",
        LostWrites.SINCE_REPLICA: f"If it never returns, the writes since the last replication, {age} ago, are lost.",
        LostWrites.SINCE_BACKUP: f"If it never returns, the writes since the last backup, {age} ago, are lost.",
        LostWrites.ALL: "If it never returns, its data is lost, since no backup is elsewhere.",
    }[kind]


def _choose_next_step(inputs: ReconcileInput, stack: StackName, services: Sequence[Service], loss: ServerLoss) -> str:
    """Return the step that removes a loss's main weakness; empty if it has none."""
    state = inputs.state
    if loss.cause is None:
        return ""
    weakness, subject = loss.cause
    if weakness is Weakness.ONE_COPY and any(_has_replicas(service.spec) for service in services):
        return f"Give volume {subject} a replica with 'replicas: 2'."
    if weakness is not Weakness.QUORUM:
        return _NEXT_STEPS[weakness].format(subject=subject)

    # A backup is cheaper than two more servers.
    if loss.write_loss.kind is LostWrites.ALL and not repositories_of(state):
        return advise_destination(state)
    if len(inputs.voters) < VOTERS_MIN:
        return f"For {stack} to survive that, the cluster needs three servers that vote. See 'swarmlet machine add'."
    return "The cluster has no voter to spare. See 'swarmlet cluster voters'."


def _has_replicas(spec: ServiceSpec) -> bool:
    return spec.replicates_anonymous_volumes or any(options.replicas > 1 for options in spec.volume_options.values())


def _has_dns_failover(inputs: ReconcileInput, services: Sequence[Service]) -> bool:
    """Return whether the cluster keeps several addresses in the records of each of the services' hosts."""
    names = inputs.state.tables[DNS_NAMES].objects
    hosts = set[str]()
    for service in services:
        hosts.update(route.host for route in service.spec.ingress)
    for host in hosts:
        # A host without records of its own gets them from its wildcard.
        covering = [stored.value for name, stored in names.items() if find_domain(host, [name])]
        if not any(len(name.addresses) > 1 for name in covering) or any(name.problem for name in covering):
            return False
    return bool(hosts)


def _has_floating_ip(inputs: ReconcileInput) -> bool:
    """Return whether at least two available nodes could hold the same floating IP."""
    holder_counts = Counter[str]()
    for node in inputs.observed.nodes.values():
        if node.facts and is_available(inputs, node.id):
            holder_counts.update(address for address, status in node.facts.vips.items() if not status.problem)
    return max(holder_counts.values(), default=0) > 1
