"""Builds the API's views of nodes and voters."""

from collections import defaultdict

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.nodes import DrainView, NodeView
from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.raft.log_positions import LogPositions
from swarmlet.features.images.distribution.placement import count_last_copies, count_leaving_blobs
from swarmlet.features.nodes.schema.cluster import (
    VotersView,
    VoterView,
)
from swarmlet.features.volumes.core.health import describe_drain_progress, find_drain_obstacle
from swarmlet.features.volumes.losses import describe_retained_data
from swarmlet.model.ids import NodeId, ServiceId, stack_of
from swarmlet.model.objects import NODES, DesiredTaskState, Drain, Node, NodeStatus
from swarmlet.model.observed import Liveness, NodeProblems
from swarmlet.model.volume_claims import Replica
from swarmlet.workloads.admission import not_found_error
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.controllers.volumes.waits import immovable_reason


def node_views(snapshot: ClusterSnapshot) -> list[NodeView]:
    """Build the API representation of every node, sorted by name."""
    task_counts: dict[NodeId, int] = defaultdict(int)
    for task in snapshot.state.tasks.values():
        if task.value.may_start:
            task_counts[task.value.node] += 1

    node_ids = {*filter(snapshot.is_member, snapshot.observed.nodes), *snapshot.state.nodes}
    # Include the nodes that have joined but never ran. They have only an identity, which has a role unless removed.
    node_ids.update(filter(snapshot.state.role_of, snapshot.state.identities))
    # Find the data that would be lost with each node: the only copies of image blobs, backups and snapshots.
    last_copies = count_last_copies(snapshot.state)
    retained = describe_retained_data(snapshot.state, snapshot.observed)
    views = (
        _node_view(snapshot, node, task_counts[node], last_copies[node], retained.get(node, [])) for node in node_ids
    )
    return sorted(views, key=lambda view: (view.name, view.id))


def find_nodes(snapshot: ClusterSnapshot, requested: str) -> list[NodeView]:
    """Return the nodes with this id or name; names may be shared. Raises `AdmissionError` if there is none."""
    views = node_views(snapshot)
    matches = [view for view in views if requested in (view.id, view.name)]
    if not matches:
        raise not_found_error("node", NODES + requested, requested, sorted({view.name for view in views}))
    return matches


def _node_view(
    snapshot: ClusterSnapshot, node: NodeId, tasks: int, last_blob_copies: int, retained_data: list[str]
) -> NodeView:
    """Build a node's API representation from its stored record (`committed`) and its gossiped state (`observed`)."""
    observed = snapshot.observed.nodes.get(node)
    stored = snapshot.state.nodes.get(node)
    facts = observed.facts if observed else None
    committed = stored.value if stored else None
    usage = snapshot.observed.usage.get(node) if snapshot.observed.liveness(node) is Liveness.ALIVE else None

    # `own_labels` come from the node's configuration file. Workers are not trusted to label themselves.
    own_labels = facts.labels if facts else {}
    committed_labels = committed.labels if committed else {}
    ignored_keys = []
    if committed and committed.is_worker:
        ignored_keys = sorted(own_labels.keys() - committed_labels.keys())
    accepted_labels = {key: value for key, value in own_labels.items() if key not in ignored_keys}

    reported = observed.node_problems if observed and observed.liveness is Liveness.ALIVE else NodeProblems()
    problems = list(reported.messages)
    if ignored_keys:
        problems.append(
            f"a worker's own labels are ignored ({', '.join(ignored_keys)}): set them with `swarmlet machine label`"
        )
    for port, reason in sorted(reported.ports.items()):
        problems.append(f"published port {port}: {reason}")

    return NodeView.from_sources(
        facts,
        committed,
        id=node,
        name=snapshot.node_name(node),
        address=str(observed.address) if observed else "",
        other_addresses=list(map(str, observed.connectivity.other_addresses)) if observed else [],
        is_outbound_only=observed is not None and observed.connectivity.is_outbound_only,
        liveness=observed.liveness if observed else Liveness.DEAD,
        status=committed.status if committed else "",
        round_trip_ms=snapshot.observed.distance_ms(snapshot.local_node, node) or None,
        role=snapshot.roles.get(node, RaftRole.NONE),
        node_role=snapshot.state.role_of(node) or "",
        labels=accepted_labels | committed_labels,
        tasks=tasks,
        cpus_used=sum(millicores for millicores, _ in usage.tasks.values()) / 1000 if usage else None,
        memory_used_bytes=sum(kibibytes for _, kibibytes in usage.tasks.values()) * 1024 if usage else None,
        data=sorted(volume.name for volume in snapshot.state.list_lasting_volumes(node)),
        retained_data=retained_data,
        last_blob_copies=last_blob_copies,
        drain=_drain_view(snapshot, committed, committed.drain) if committed and committed.drain else None,
        problems=problems,
    )


def _drain_view(snapshot: ClusterSnapshot, node: Node, drain: Drain) -> DrainView:
    """Describe a drain's progress: the volumes and tasks that remain on the node, and why they remain."""
    usage = snapshot.volume_relations.usage
    moving_volumes, staying_volumes = _sort_drained_volumes(snapshot, node)

    # Count the remaining tasks, and find out whether each can leave or is pinned to the node by its data.
    remaining_counts: dict[str, int] = defaultdict(int)
    waits_for: dict[str, str] = {}
    grace_s = 0.0
    pinned_services: set[str] = set()
    has_leaving_task = False
    for task in snapshot.state.tasks_on(node.id):
        is_stopped_on_down_node = task.desired is DesiredTaskState.STOP and node.status is not NodeStatus.UP
        if not occupies_node(task, snapshot.task_status(task)) or is_stopped_on_down_node:
            continue
        remaining_counts[task.service] += 1
        grace_s = max(grace_s, task.template.stop_timeout_s)
        is_global = task.slot == 0
        if task.desired is DesiredTaskState.STOP:
            waits_for[task.service] = f"is stopping, with a grace period of {task.template.stop_timeout_s:g} s"
            has_leaving_task = True
        elif snapshot.state.is_temporary_clone(stack_of(task.service)):
            has_leaving_task = True  # its clone will be removed
        elif not task.run and snapshot.eligibility.is_pinned_by_data(task.service):
            # The task is not part of a job's run, and must be where its data is. It is stuck if that data cannot move.
            group = usage.group_of(replicas=[Replica(task.service, task.slot)])
            if immovable_reason(snapshot.state, group) or staying_volumes.keys() & group.volumes:
                pinned_services.add(task.service)
            else:
                has_leaving_task = True  # the task leaves once its volumes have moved
        elif not is_global:  # a global service's task does not count, since it waits for all the others
            has_leaving_task = True

    for service in remaining_counts:
        if problem := snapshot.service_problem(ServiceId(service)).message:
            waits_for[service] = problem

    will_stop_tasks_by_force = drain.deadline is not None
    can_progress = has_leaving_task or bool(moving_volumes) or will_stop_tasks_by_force
    return DrainView.from_sources(
        drain,
        left=dict(sorted(remaining_counts.items())),
        waits_for=waits_for,
        stop_grace_s=grace_s,
        pinned_by_data=sorted(pinned_services),
        moving_volumes=moving_volumes,
        moving_blobs=count_leaving_blobs(snapshot.state, node.id, snapshot.now) if node.status is NodeStatus.UP else 0,
        staying_volumes=staying_volumes,
        is_blocked=bool(pinned_services) and not can_progress,
    )


def _sort_drained_volumes(snapshot: ClusterSnapshot, node: Node) -> tuple[dict[str, str], dict[str, str]]:
    """Return the progress of each volume that will leave a draining node, and the reason for each that cannot."""
    inputs = snapshot.reconcile_input
    usage = snapshot.volume_relations.usage
    volumes = [volume for volume in snapshot.state.volumes_on(node.id) if volume.is_provisioned]
    staying_volumes = {}
    moving_volumes = {}
    for volume in volumes:
        if snapshot.state.is_temporary_clone(volume.stack):
            if node.status is NodeStatus.UP:
                moving_volumes[volume.name] = "it is deleted when its rehearsal or test restore ends"
        elif obstacle := find_drain_obstacle(inputs, usage, volume):
            staying_volumes[volume.name] = obstacle
        else:
            moving_volumes[volume.name] = describe_drain_progress(inputs, volume)
    return moving_volumes, staying_volumes


BEHIND_ENTRIES = 1_000
"""The lag above which a member is reported as behind. Less is normal under load."""


def voters_view(
    snapshot: ClusterSnapshot, membership: Membership, term: int, positions: LogPositions | None
) -> VotersView:
    """Build the API representation of the Raft membership."""
    stored = snapshot.state.voter_list
    listed = frozenset(stored.value.nodes) if stored else None
    members = membership.members | (listed or frozenset())
    items = [_build_voter_view(snapshot, node, membership, listed, positions) for node in members]
    return VotersView(
        automatic=listed is None,
        listed=sorted(map(snapshot.node_name, listed or ())),
        changing=membership.is_joint,
        term=term,
        leader=snapshot.node_name(snapshot.leader) if snapshot.leader else None,
        last_index=positions.last_index if positions else None,
        problem=_describe_problem(snapshot, membership, listed),
        items=sorted(items, key=lambda view: (not view.votes, view.name, view.id)),
    )


def _build_voter_view(
    snapshot: ClusterSnapshot,
    node: NodeId,
    membership: Membership,
    listed: frozenset[NodeId] | None,
    positions: LogPositions | None,
) -> VoterView:
    """Describe one Raft member. `listed` is the operator's list of voters, or None if the leader chooses them."""
    observed = snapshot.observed.nodes.get(node)
    position = positions.of.get(node) if positions else None
    # The lag is the number of log entries that the leader has and this member lacks.
    lag = positions.last_index - position.match_index if positions and position else None

    liveness = observed.liveness if observed else None
    health: str
    if liveness is not Liveness.ALIVE:
        health = liveness or "unknown"
    elif position is not None and not position.recently_active:
        health = "silent"
    elif lag is not None and lag > BEHIND_ENTRIES:
        health = "behind"
    else:
        health = "healthy"

    return VoterView(
        id=node,
        name=snapshot.node_name(node),
        role=snapshot.roles.get(node, RaftRole.NONE),
        votes=membership.is_voter(node),
        listed=listed is not None and node in listed,
        zone=observed.facts.zone if observed and observed.facts else "",
        health=health,
        match_index=position.match_index if position else None,
        lag=lag,
    )


def _describe_problem(snapshot: ClusterSnapshot, membership: Membership, listed: frozenset[NodeId] | None) -> str:
    """Return why the voters cannot change or differ from the operator's list (`listed`); otherwise ""."""
    if snapshot.leader is None:
        return "no leader: nothing can be changed until a majority of voters is back"
    if membership.is_joint:
        return "the voters are being changed"
    if listed is None or listed == membership.voters:
        return ""
    waiting = sorted(map(snapshot.node_name, listed - membership.voters))
    if waiting:
        condition = "all its nodes have the log and a majority is alive"
        return f"the list takes effect once {condition}; waiting for {', '.join(waiting)}"
    return "the list takes effect once a majority of its nodes is alive"
