"""Derive each node's committed status from failure detection, and convert nodes and tasks for the scheduler.

A member seen alive is UP and gets a `Node` object if it is new. One that announced its departure is LEFT. A node is
DOWN only when a majority of voters reports it as failed (see `leader.failure_quorum`); the leader's own detector alone
changes nothing. A failed node whose host still responds has only lost its agent and is LEFT. A node that the leader
never heard from is also DOWN on the voters' report, once the leader has listened long enough. The last few failure
times are kept.

A node is written only when it changes. Task decisions use the updated nodes and commit in the same transaction, so an
urgent replacement costs one commit instead of two.
"""

from collections.abc import Container, Iterable
from functools import reduce

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.host_devices import list_required_devices
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, ServiceId, stack_of
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import Node, NodeStatus, Service
from swarmlet.model.observed import Liveness, ObservedNode, Phase
from swarmlet.model.service.placement import Constraint, Placement, ServiceAffinity, Toleration, normalize_architecture
from swarmlet.model.spec import Resources, ServiceMode, ServiceSpec, TaskTemplate, sum_resources
from swarmlet.model.transaction import RevisionPrecondition, Versioned
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from swarmlet.workloads.scheduler import PlacementRequest, SchedulerNode

RECENT_FAILURES_MAX = 5
"""The number of failure times stored per node, which is enough for the scheduler to detect flapping."""
_STATUS_BY_LIVENESS = {Liveness.ALIVE: NodeStatus.UP, Liveness.LEFT: NodeStatus.LEFT}
"""The statuses that follow from gossip alone. Marking a node as DOWN needs a majority of voters."""


class NodeRecord(Struct, frozen=True):
    """A node as it will be after this reconcile pass, with its observed state and the store revision it was read at."""

    node: Node
    revision: int
    """The store revision at which the node was read; 0 if it is not stored yet."""
    has_pending_update: bool
    """Whether `node` differs from the stored node, so that this pass writes it."""
    observed: ObservedNode | None
    """What gossip knows about the node, or None if it was never heard from."""
    is_lost: bool
    """Whether the node's tasks count as lost: it is down, or its agent stopped and the grace period is over."""

    @property
    def unchanged_precondition(self) -> RevisionPrecondition:
        """The transaction precondition that the stored node is unchanged."""
        return RevisionPrecondition(self.node.key, self.revision)

    @property
    def liveness(self) -> Liveness | None:
        """The node's liveness according to gossip, or None if it was never seen."""
        return self.observed.liveness if self.observed else None

    @property
    def is_up(self) -> bool:
        """Whether the node's status is UP."""
        return self.node.status is NodeStatus.UP

    @property
    def is_alive(self) -> bool:
        """Whether the node is UP and gossip also sees it as alive."""
        return self.is_up and self.liveness is Liveness.ALIVE

    @property
    def disk_failed(self) -> bool:
        """Whether the node reports a disk failure."""
        return self.observed is not None and self.observed.node_problems.disk_failed

    def is_damaged_for(self, template: TaskTemplate) -> bool:
        """Return whether the node reports that its container engine cannot run a template's image."""
        damaged_images = self.observed.node_problems.damaged_images if self.observed else ()
        return bool(damaged_images) and image_name_hash(template.image) in damaged_images


def node_records(inputs: ReconcileInput) -> dict[NodeId, NodeRecord]:
    """Compute every node's next state from the store, gossip and the voters' failure reports."""
    state = inputs.state
    records = {}
    for node_id in sorted({*state.nodes, *inputs.observed.nodes}):
        stored = state.nodes.get(node_id)
        stored_node = stored.value if stored else None
        observed = inputs.observed.nodes.get(node_id)

        # Derive the node's status, then take its name and role from the identity that it got on joining.
        failure_status = _find_failure_status(inputs, node_id, stored_node)
        node = _next_node_state(stored_node, observed, inputs.now, failure_status)
        if node is not None:
            node = _apply_identity(node, state.identities.get(node_id), is_new=stored_node is None)
        if node is None:
            # Gossip mentions the node, but it is not a member of the cluster.
            continue

        # Containers keep running without their agent, so they get a grace period before they count as lost.
        grace_ends_at = node.status_since + inputs.settings.agent_grace_s
        has_left_for_good = node.status is NodeStatus.LEFT and inputs.now >= grace_ends_at
        records[node_id] = NodeRecord(
            node=node,
            revision=stored.revision if stored else 0,
            has_pending_update=node != stored_node,
            observed=observed,
            is_lost=node.status is NodeStatus.DOWN or has_left_for_good,
        )
    return records


def _find_failure_status(inputs: ReconcileInput, node_id: NodeId, stored_node: Node | None) -> NodeStatus | None:
    """Return the status of a node that the voters report as failed, or None if it does not count as failed."""
    if node_id not in inputs.failed_nodes:
        return None
    if node_id not in inputs.observed.nodes:
        # The leader has never heard from the node, which may just be starting, as after a restart of the cluster.
        if stored_node is None or inputs.listening_since is None:
            return None
        if inputs.now < node_startup_grace_deadline(stored_node, inputs.listening_since, inputs.settings):
            return None
    # If the host still responds, only its agent has failed and its containers keep running. The status LEFT gives them
    # a grace period, whereas DOWN counts them as lost at once.
    return NodeStatus.LEFT if node_id in inputs.hosts_without_agent else NodeStatus.DOWN


def _apply_identity(node: Node, stored: Versioned[NodeIdentity] | None, *, is_new: bool) -> Node | None:
    """Copy the name and role from the identity that the node received on joining the cluster.

    Returns None for a new node without a valid identity, which must not become a member.
    """
    if stored is None or stored.value.is_removed:
        return None if is_new else node
    identity = stored.value
    is_worker = identity.role is NodeRole.NODE  # as opposed to the role VOTER
    update: dict[str, object] = {"name": identity.name, "is_worker": is_worker}
    # The labels and taints given on joining apply only once. Afterwards operators edit them on the node itself.
    if is_new:
        update["labels"] = identity.labels
        update["taints"] = identity.taints
    return node.model_copy(update=update)


def node_startup_grace_deadline(node: Node, listening_since: float, settings: ControllerSettings) -> float:
    """Return the time until which a node that gossip has not seen may still be starting or joining."""
    return max(listening_since, node.status_since) + settings.unseen_after_s


def _next_node_state(
    node: Node | None, observed: ObservedNode | None, now: float, failure_status: NodeStatus | None
) -> Node | None:
    """Return the stored node with its new status, a new node, or None if there should be none.

    `failure_status` is DOWN or LEFT if the voters report the node as failed, and otherwise None.
    """
    # Unless the voters report a failure, gossip decides between UP and LEFT. If it only suspects the node or finds it
    # dead, `status` stays None and the stored status is kept.
    status = failure_status
    if status is None and observed is not None:
        status = _STATUS_BY_LIVENESS.get(observed.liveness)

    if node is None:
        # The node is not stored yet. Create it only if it is alive, because gossip may still mention nodes that died
        # long ago.
        if observed is None or status is not NodeStatus.UP:
            return None
        return Node(id=observed.id, name=observed.name, status=status, status_since=now)
    if node.status is not NodeStatus.UP and observed is None:
        return node  # gossip has no news of a node that is already stored as down or departed
    if node.status is NodeStatus.DOWN and status is NodeStatus.LEFT:
        # The node's tasks already count as lost. A late announcement of its departure must not give them a new grace
        # period.
        return node

    # Apply a change of status or name to the stored node.
    update: dict[str, object] = {}
    if status is not None and status is not node.status:
        update = {"status": status, "status_since": now}
        if failure_status is not None and node.status is NodeStatus.UP:
            # Record the failure of the host or its agent, so that the scheduler can avoid a flapping node.
            update["recent_failures"] = (*node.recent_failures, now)[-RECENT_FAILURES_MAX:]
    if observed is not None and status is NodeStatus.UP and observed.name != node.name:
        update["name"] = observed.name
    return node.model_copy(update=update) if update else node


MANAGER = "manager"
"""Docker Swarm's word for a node that votes."""
WORKER = "worker"
"""Docker Swarm's word for a node that does not vote."""
FLAP_WINDOW_S = 600.0
"""How long a node failure counts as recent."""
FAILED_PULL_PENALTY_S = 60.0
"""How long the scheduler avoids a node for an image that it failed to pull.

This is short, because the failure may be temporary and the other nodes may be full.
"""
LINUX = "linux"
"""The only operating system that agents run on."""


def build_scheduler_node(
    node: Node, observed: ObservedNode | None, voters: Container[NodeId], now: float, feature_level: int
) -> SchedulerNode:
    """Build the scheduler's view of a node from its stored and observed state, without any tasks."""
    # `facts` is the node's own report of its hardware, labels and images. It is None until that report arrives.
    facts = observed.facts if observed else None
    capacity = None
    labels: dict[str, str] = {}
    if facts:
        capacity = Resources(cpus=facts.cpus, memory_bytes=facts.memory_bytes, devices=facts.devices)
        labels.update(facts.self_declared_labels(is_worker=node.is_worker))
    labels.update(node.labels)  # the stored labels override those that the node declares itself

    # Host ports that the agent or other programs listen on are unavailable to tasks.
    taken_ports = (*observed.ports.agent, *observed.ports.others) if observed else ()
    recent_failure_count = sum(now - failed_at < FLAP_WINDOW_S for failed_at in node.recent_failures)
    return SchedulerNode(
        id=node.id,
        name=node.name,
        status=node.status,
        liveness=observed.liveness if observed else None,
        capacity=capacity,
        device_ids=facts.device_ids if facts else {},
        labels=labels,
        role=MANAGER if node.id in voters else WORKER,
        os=LINUX if facts else "",
        architecture=normalize_architecture(facts.architecture) if facts else "",
        taints=node.taints,
        cordoned=node.cordoned or node.reboot_step.refuses_tasks,
        is_below_feature_level=observed is not None and observed.level < feature_level,
        images=frozenset(facts.images if facts else ()),
        damaged_images=frozenset(observed.node_problems.damaged_images if observed else ()),
        failed_pulls=failed_image_pulls(observed, now) if observed else frozenset(),
        reported_paths=observed.host_paths if observed else (),
        distances_ms=observed.distances_ms if observed else {},
        disk_failed=observed is not None and observed.node_problems.disk_failed,
        lacks_log=observed is not None and observed.connectivity.lacks_log,  # it does not receive the Raft log
        recent_failures=recent_failure_count,
        host_ports=dict.fromkeys(taken_ports, 1),  # the value is the number of users of the port
    )


def failed_image_pulls(observed: ObservedNode, now: float) -> frozenset[tuple[str, str]]:
    """Return the (stack, image) pairs whose pull has failed on the node, for a current or a recently stopped task."""
    failures = set()
    for status in observed.tasks.values():
        if not status.missing_image:
            continue
        is_recent = now - status.changed_at < FAILED_PULL_PENALTY_S
        if status.phase is not Phase.STOPPED or is_recent:
            failures.add((stack_of(status.service), status.missing_image))
    return frozenset(failures)


def build_placement_request(
    service: ServiceId, template: TaskTemplate, spec: ServiceSpec | None = None
) -> PlacementRequest:
    """Build the scheduler's placement request for a task. `spec` is None if its service was removed."""
    return PlacementRequest(
        service=service,
        reservations=template.reservations,
        placement=spec.placement if spec else Placement(),
        priority=spec.priority if spec else 0,
        image=image_name_hash(template.image),
        host_ports=template.host_ports,
        device_paths=tuple(list_required_devices(template)),
        is_global=spec is not None and spec.mode is ServiceMode.GLOBAL,
    )


def merge_pod_request(first_request: PlacementRequest, members: Iterable[Service]) -> PlacementRequest:
    """Return a request for a whole pod: `first_request` with the combined requirements of all members.

    Preferences, as opposed to requirements, are taken from `first_request` alone.
    """
    reservations = []
    placements = []
    host_ports: list[int] = []
    device_paths: set[str] = set()
    for member in members:
        request = build_placement_request(member.id, member.spec.template, member.spec)
        reservations.append(request.reservations)
        placements.append(request.placement)
        host_ports.extend(request.host_ports)
        device_paths.update(request.device_paths)
    return replace(
        first_request,
        reservations=sum_resources(reservations),
        placement=_merge_placements(first_request.placement, placements),
        host_ports=tuple(sorted(set(host_ports))),
        device_paths=tuple(sorted(device_paths)),
        is_global=False,  # only replicated services form pods
    )


def _merge_placements(base: Placement, placements: Iterable[Placement]) -> Placement:
    """Return placement rules that accept a node only if all of `placements` do, with the preferences of `base`."""
    constraints: list[Constraint] = []
    required_affinities: list[ServiceAffinity] = []
    platforms = []
    toleration_lists = []
    architecture_sets = []
    per_node_limits = []
    for placement in placements:
        constraints += placement.constraints
        required_affinities += [affinity for affinity in placement.affinities if affinity.required]
        platforms.append(placement.platform)
        toleration_lists.append(placement.tolerations)
        if placement.architectures is not None:
            architecture_sets.append(set(placement.architectures))
        if placement.per_node_max:
            per_node_limits.append(placement.per_node_max)

    # The node must be able to run every member's image.
    architectures = None
    if architecture_sets:
        architectures = tuple(sorted(set.intersection(*architecture_sets)))
    # "linux/arm64" is more specific than "linux".
    most_specific_platform = max(platforms, key=lambda platform: platform.count("/"), default="")
    # A taint is tolerated only if every member tolerates it.
    shared_tolerations = reduce(_intersect_tolerations, toleration_lists)
    preferred_affinities = [affinity for affinity in base.affinities if not affinity.required]
    return base.model_copy(
        update={
            "architectures": architectures,
            "constraints": tuple(dict.fromkeys(constraints)),
            "platform": most_specific_platform,
            "tolerations": shared_tolerations,
            "affinities": tuple(dict.fromkeys(required_affinities + preferred_affinities)),
            "per_node_max": min(per_node_limits, default=0),
        }
    )


def _intersect_tolerations(ours: tuple[Toleration, ...], theirs: tuple[Toleration, ...]) -> tuple[Toleration, ...]:
    """Return tolerations for exactly the taints that both lists tolerate."""
    shared_tolerations = []
    for our_toleration in ours:
        for their_toleration in theirs:
            overlap = our_toleration.intersection(their_toleration)
            if overlap is not None:
                shared_tolerations.append(overlap)
    return tuple(dict.fromkeys(shared_tolerations))
