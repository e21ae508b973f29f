"""Lists the cluster's problems for `swarmlet status`, one for each cause.

Absent nodes are one problem, which names the services and volumes that they affect. So is a failover.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import ServiceState, ServiceView
from swarmlet.features.nodes.schema.cluster import OutageView
from swarmlet.features.volumes.core.health import (
    FaultKind,
    VolumeFault,
    describe_diverged_data,
    describe_lost_writes,
    find_faults,
)
from swarmlet.features.volumes.views import volume_problems
from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.quantities import format_name_list
from swarmlet.model.volumes import DataLoss, Volume, VolumeClass
from swarmlet.workloads.controllers.absences import (
    NAMES_SHOWN_MAX,
    WITHOUT_LEADER,
    Impact,
    describe_impacts,
    select_services,
)


class ProblemReport(NamedTuple):
    """The problems of nodes that are absent, of services and of volumes."""

    outage: OutageView | None
    problems: list[str]
    """The outage's problem comes first."""


class _Failover(NamedTuple):
    """What has remained of the failovers from one node."""

    losses: dict[str, DataLoss]
    """The recent losses of writes, by volume."""
    divergences: dict[str, list[str]]
    """The descriptions of the data with which the node has returned, by volume."""


class _VolumeFacts:
    """The volumes' faults that absent nodes and failovers explain."""

    def __init__(self, snapshot: ClusterSnapshot, absent_nodes: frozenset[NodeId], principal: Principal) -> None:
        self.unavailable: dict[str, VolumeFault | None] = {}
        """The volumes on absent nodes. One has no fault until a leader has declared its node down."""
        self.under_replicated: list[str] = []
        self.failovers = defaultdict[NodeId, _Failover](lambda: _Failover({}, {}))
        self.explained_problems: set[str] = set()
        for _, stored in sorted(snapshot.state.volumes.items()):
            volume = stored.value
            if volume.is_provisioned and principal.can_read(volume.stack) and not snapshot.state.is_copy(volume.stack):
                self._add(snapshot, absent_nodes, volume)

    def _add(self, snapshot: ClusterSnapshot, absent_nodes: frozenset[NodeId], volume: Volume) -> None:
        loss = volume.last_loss
        if volume.node in absent_nodes and volume.volume_class is not VolumeClass.NETWORK:
            self.unavailable[volume.name] = None
        copy_nodes = {volume.node, *volume.replica_nodes}
        if loss is not None:
            copy_nodes.add(loss.former_node)  # another replica is being filled in its place
        lacks_replica_node = len(volume.replica_nodes) < volume.options.replicas - 1
        has_lost_copy = bool(absent_nodes) and (lacks_replica_node or not absent_nodes.isdisjoint(copy_nodes))

        for fault in find_faults(snapshot.reconcile_input, volume):
            if fault.kind is FaultKind.NODE_LOST and volume.node in absent_nodes:
                self.unavailable[volume.name] = fault
            elif fault.kind is FaultKind.UNDER_REPLICATED and has_lost_copy:
                self.under_replicated.append(volume.name)
            elif fault.kind is FaultKind.WRITES_LOST and loss is not None:
                self.failovers[loss.former_node].losses[volume.name] = loss
            else:
                continue
            self.explained_problems.add(str(fault))

        if loss is not None and (divergences := list(describe_diverged_data(snapshot.reconcile_input, volume))):
            self.failovers[loss.former_node].divergences[volume.name] = divergences
            self.explained_problems.update(divergences)


def report_problems(snapshot: ClusterSnapshot, principal: Principal, services: Sequence[ServiceView]) -> ProblemReport:
    """Return the outage, if there is one, and the problems of the given services and of the readable volumes."""
    # A caller who may read only some stacks sees no outage, and so gets a problem for each service and volume.
    may_read_nodes = principal.has_permission(Permission.READ)
    absent_nodes = _select_noteworthy_nodes(snapshot) if may_read_nodes else frozenset()
    volumes = _VolumeFacts(snapshot, absent_nodes, principal)
    is_leaderless = snapshot.leader is None and bool(snapshot.voters)
    outage = None
    if may_read_nodes and (absent_nodes or is_leaderless):
        outage = _build_outage(snapshot, absent_nodes, volumes, is_leaderless=is_leaderless)

    problems = [outage.problem] if outage else []
    for view in services:
        stored = snapshot.state.services.get(ServiceId(view.id))  # it may have been removed since its view was built
        effect = snapshot.absences.find_effect(stored.value) if stored else None
        is_explained = outage is not None and effect is not None and not effect.has_own_fault
        if not is_explained and (problem := _describe_service(view)):
            problems.append(problem)
    for node, failover in volumes.failovers.items():
        if node not in absent_nodes:
            problems.append(_describe_failover(snapshot.node_name(node), failover))
    problems += [line for line in volume_problems(snapshot, principal) if line not in volumes.explained_problems]
    return ProblemReport(outage, problems)


def _describe_service(view: ServiceView) -> str:
    if view.is_down:
        return f"{view.id} is down: {view.problem or 'no task is ready'}"
    # A healthy service can have only port problems, which the nodes' problems list already. Jobs are an exception:
    # a scheduled job counts as healthy even if its runs fail or are blocked.
    if view.problem and (view.state is not ServiceState.HEALTHY or view.mode.endswith("-job")):
        return f"{view.id}: {view.problem}"
    return ""


def _select_noteworthy_nodes(snapshot: ClusterSnapshot) -> frozenset[NodeId]:
    """Return the absent nodes, except those that are drained or rebooting and that no service misses."""
    absences = snapshot.absences
    nodes = set()
    for node in absences.nodes:
        is_planned = snapshot.state.nodes[node].value.drain is not None or snapshot.state.is_rebooting(node)
        if absences.lacks_quorum or not is_planned or absences.list_impacts(node):
            nodes.add(node)
    return frozenset(nodes)


def _build_outage(
    snapshot: ClusterSnapshot, nodes: frozenset[NodeId], volumes: _VolumeFacts, *, is_leaderless: bool
) -> OutageView:
    absences = snapshot.absences
    impacts = absences.list_impacts()
    names = absences.name_nodes(nodes)

    sentences = [absences.describe_lost_quorum()] if is_leaderless else []
    if not absences.lacks_quorum:
        sentences += _describe_absent_nodes(snapshot, nodes)
    sentences.append(describe_impacts(impacts))
    if volumes.unavailable:
        sentences.append(f"Unavailable volumes: {_format_names(list(volumes.unavailable))}.")
    for node in sorted(nodes & volumes.failovers.keys()):
        sentences.append(_describe_failover(snapshot.node_name(node), volumes.failovers[node]))

    if is_leaderless:
        sentences.append(WITHOUT_LEADER)
        if absences.lacks_quorum:
            sentences.append("If the voters are lost for good, see 'swarmlet cluster recover --help'.")
    else:
        if volumes.under_replicated:
            sentences.append(f"Volumes that lack a copy: {_format_names(volumes.under_replicated)}.")
        sentences.append(_advise_on_volumes(volumes.unavailable) or f"See 'swarmlet diagnose {names[0]}'.")

    return OutageView(
        has_quorum=not is_leaderless,
        nodes=names,
        down=list(select_services(impacts, Impact.DOWN)),
        degraded=list(select_services(impacts, Impact.DEGRADED)),
        blocked=list(select_services(impacts, Impact.BLOCKED)),
        problem=" ".join(filter(None, sentences)),
    )


def _describe_absent_nodes(snapshot: ClusterSnapshot, nodes: frozenset[NodeId]) -> list[str]:
    """Return a sentence for each way in which nodes are absent."""
    nodes_by_template = defaultdict[str, list[NodeId]](list)
    for node in sorted(nodes):
        is_left = snapshot.state.nodes[node].value.status is NodeStatus.LEFT
        if snapshot.state.is_rebooting(node):
            nodes_by_template["{} is rebooting."].append(node)
        elif is_left or snapshot.observed.liveness(node) is Liveness.LEFT:
            nodes_by_template["The agent has stopped on {}, whose tasks count as not ready."].append(node)
        else:
            nodes_by_template["There is no response from {}."].append(node)
    return [template.format(snapshot.absences.format_nodes(group)) for template, group in nodes_by_template.items()]


def _advise_on_volumes(faults: Mapping[str, VolumeFault | None]) -> str:
    """Return the next step for unavailable volumes. If they differ in that, only the first is spelled out."""
    advice_by_volume = {name: fault.advice for name, fault in faults.items() if fault is not None}
    if not advice_by_volume:
        return ""
    name, advice = next(iter(advice_by_volume.items()))
    if len(set(advice_by_volume.values())) == 1:
        return f"{advice[0].upper()}{advice[1:]}."
    return f"For {name}, {advice}. For the others, see 'swarmlet volume inspect VOLUME'."


def _describe_failover(former_node: str, failover: _Failover) -> str:
    sentences = [describe_lost_writes(former_node, failover.losses)] if failover.losses else []
    descriptions = list(chain.from_iterable(failover.divergences.values()))
    if len(descriptions) == 1:
        sentences += descriptions
    elif descriptions:
        sentences += [
            f"{former_node} has returned with writes that {_format_names(list(failover.divergences))} may lack.",
            "'swarmlet volume ls --snapshots' lists them as diverged.",
            "Delete each with 'swarmlet volume rm VOLUME --snapshot NAME --force', or see 'swarmlet restore STACK'.",
        ]
    return " ".join(sentences)


def _format_names(names: Sequence[str]) -> str:
    return format_name_list(names, NAMES_SHOWN_MAX)
