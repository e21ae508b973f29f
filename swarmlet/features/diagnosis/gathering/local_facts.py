"""Diagnosis facts from this node's in-memory state, limited to what a viewer of the stacks may see."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from functools import partial
from itertools import islice

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.service_views import VIEWER_VISIBLE_KEYS, describe_closed_ports
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.diagnosis.core.facts import (
    BaselineFacts,
    DiagnosisFacts,
    DiagnosisScope,
    HostFacts,
    RevisionFacts,
    ServiceFacts,
    TaskFacts,
    VolumeFaultFacts,
)
from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.features.volumes.core.health import FaultKind, describe_progress, find_faults
from swarmlet.model.access import Permission, Principal
from swarmlet.model.evidence import SERVICES_MAX
from swarmlet.model.ids import NO_NODE, NodeId, service_id
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Liveness, NodeProblems
from swarmlet.model.revisions import Revision, RevisionOutcome
from swarmlet.model.service.job import RunState
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import blocking_operation
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission.policies.summary import diff_policy_summaries, summarize_policy
from swarmlet.workloads.controllers.jobs.troubles import describe_missed_run, find_missed_time
from swarmlet.workloads.controllers.stacks.deployments import is_rollback_accepted
from swarmlet.workloads.controllers.stacks.diff import diff_service_specs
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.scheduler.filters import data_locality
from swarmlet.workloads.scheduler.rules import rule_display_name

TASKS_OF_A_SERVICE_MAX = 50
REVISIONS_MAX = 3
CHANGES_MAX = 12
VOLUME_FAULTS_MAX = 10
SHORT_DIGEST_CHARS = len("sha256:") + 12
FAULT_CAUSES = {
    FaultKind.NODE_LOST: RootCause.VOLUME_UNAVAILABLE,
    FaultKind.DATA_MISSING: RootCause.VOLUME_MISSING,
    FaultKind.DISK_FULL: RootCause.DISK_FULL,
}
RELEVANT_FOR_S = 900.0
"""How long a rollback, or a task killed while stopping, is still reported."""
SpecDecryptor = Callable[[ServiceSpec], ServiceSpec]
"""Decrypts a spec. Encrypted values all look alike, so specs are decrypted before comparison."""


class _Priority(IntEnum):
    """The order in which a service's tasks are examined, lowest first."""

    NOT_READY = 0
    FAILED_ATTEMPT = 1
    RESTARTED = 2
    HEALTHY = 3
    STOPPED = 4


def collect_local_facts(
    snapshot: ClusterSnapshot, vault: Vault, scope: DiagnosisScope, principal: Principal
) -> DiagnosisFacts:
    """Collect diagnosis input on the selected services and on those that share their stacks or networks."""
    readable_services = [
        stored.value for id_, stored in sorted(snapshot.state.services.items()) if principal.can_read(id_)
    ]
    in_scope = frozenset(scope.services)
    # The cause may lie in any service that shares a network with a stack in scope, so collect those networks.
    stacks = {service.stack for service in readable_services if service.id in in_scope}
    networks: set[str] = set()
    published_ports: list[int] = []
    for service in readable_services:
        if service.stack in stacks:
            networks.update(service.networks)
        published_ports += [port.published for port in service.spec.template.ports if port.published]

    # At most `SERVICES_MAX` services are examined: first the services in scope, and then the services that seem to
    # fail.
    chosen = [service for service in readable_services if not networks.isdisjoint(service.networks)]
    chosen.sort(key=lambda service: (service.id not in in_scope, _seems_healthy(snapshot, service)))
    services = {service.id: service_facts(snapshot, vault, service, scope) for service in chosen[:SERVICES_MAX]}
    hosts = [_host_facts(snapshot, node, principal) for node in snapshot.state.nodes if is_member(snapshot, node)]
    omitted_count = len(chosen) - len(services)
    return DiagnosisFacts(
        at=snapshot.now,
        scope=scope.model_copy(update={"services": tuple(id_ for id_ in services if id_ in in_scope)}),
        services={str(id_): facts for id_, facts in services.items()},
        hosts={host.name: host for host in hosts},
        published_ports=(*published_ports, *snapshot.http_ports),
        missing=(f"{omitted_count} services were not examined: specify a stack or a service",) if omitted_count else (),
    )


def is_member(snapshot: ClusterSnapshot, node: NodeId) -> bool:
    """Return whether a node still belongs to the cluster. A node that was removed or replaced is gone, and not down."""
    identity = snapshot.state.identities.get(node)
    return node in snapshot.state.nodes and not (identity and identity.value.is_removed)


def service_facts(snapshot: ClusterSnapshot, vault: Vault, service: Service, scope: DiagnosisScope) -> ServiceFacts:
    """Return the diagnosis facts about one service, its revisions and its tasks."""
    state = snapshot.state
    spec = service.spec
    problem = snapshot.service_problem(service.id)
    failure, failed_attempt = _find_failed_attempt(snapshot, service)
    tasks = _collect_tasks(snapshot, service, scope, failed_attempt)
    revisions_newest_first = [
        stored.value for _, stored in sorted(state.history.get(service.id, {}).items(), reverse=True)
    ]
    decrypt = partial(decrypt_spec, state, vault, service.id)
    policy = summarize_policy(state, service, snapshot.now)
    last_deploy = state.current_deployment(service.stack)
    has_fixed_replica_count = (
        spec.mode is ServiceMode.REPLICATED and spec.job is None and not state.is_scaled_to_zero(service.id)
    )
    missed_at = None if service.is_stopped else find_missed_time(state, service)
    return ServiceFacts(
        id=service.id,
        revision=service.revision,
        replicas=spec.replicas if has_fixed_replica_count else None,
        is_job=spec.job is not None,
        is_stopped=service.is_stopped,
        has_routes=bool(spec.served_routes),
        published_ports=tuple(port.published for port in spec.template.ports if port.published),
        address=state.service_ip_of(service.id) or "",
        networks=service.networks,
        is_isolated=spec.isolated,
        allow_from=spec.allow_from,
        node_ports=spec.allow_to_nodes,
        depends_on=tuple(service_id(service.stack, name) for name in spec.depends_on),
        awaited=tuple(service_id(service.stack, name) for name in problem.awaited),
        problem=problem.message,
        is_unplaceable=bool(problem.unplaceable),
        # A rejection names the scheduler's filter. `data_locality` ties a task to the node that has its volumes.
        waits_for_data=any(group.reason == rule_display_name(data_locality) for group in problem.unplaceable),
        volume_faults=tuple(islice(_volume_faults(snapshot, service), VOLUME_FAULTS_MAX)),
        per_node=problem.per_node,
        closed_ports=tuple(describe_closed_ports(snapshot.observed, service, snapshot.http_ports)),
        failure=failure,
        missed_run=describe_missed_run(missed_at) if missed_at else "",
        revisions=tuple(
            _revision_facts(revision, revisions_newest_first[index + 1 :], decrypt, policy)
            for index, revision in enumerate(revisions_newest_first[:REVISIONS_MAX])
        ),
        tasks=tuple(tasks[:TASKS_OF_A_SERVICE_MAX]),
        is_in_last_deploy=last_deploy is not None and spec.name in last_deploy.value.changed,
    )


def _collect_tasks(
    snapshot: ClusterSnapshot, service: Service, scope: DiagnosisScope, failed_attempt: str
) -> list[TaskFacts]:
    """Return the facts on a service's relevant tasks: first the tasks that the scope names, then a mix of the rest.

    `failed_attempt` is the id of the service's failed job run or the hash of its rolled back revision, if any.
    """
    tasks = [stored.value for stored in snapshot.state.tasks_of(service.id)]
    tasks.sort(key=lambda task: -task.created_at)

    relevant = []
    for task in tasks:
        # A task that the user asked about by id is examined like a failed one, however long ago it was stopped.
        is_only_task_in_scope = scope.tasks == (task.id,)
        attempt = task.run or task.revision  # only a job's tasks belong to a run
        counts_as_failed = attempt == failed_attempt or is_only_task_in_scope
        if counts_as_failed or _is_relevant(snapshot, task):
            node_name = snapshot.node_name(task.node)
            status = snapshot.task_status(task)
            relevant.append(TaskFacts.from_task(task, node_name, status, is_of_failed_attempt=counts_as_failed))

    named_ids = frozenset(scope.tasks or ())
    interleaved = _interleave_by_priority(relevant)
    named = [task for task in interleaved if task.id in named_ids]
    others = [task for task in interleaved if task.id not in named_ids]
    return named + others


def examination_priority(task: TaskFacts) -> int:
    """Return a task's priority for failure diagnosis. Tasks with lower values are examined first."""
    if not task.is_desired:
        return _Priority.FAILED_ATTEMPT if task.is_of_failed_attempt else _Priority.STOPPED
    if not task.is_ready:
        return _Priority.NOT_READY
    return _Priority.RESTARTED if task.status and task.status.restarts else _Priority.HEALTHY


def _interleave_by_priority(tasks: list[TaskFacts]) -> list[TaskFacts]:
    """Order tasks round-robin by priority, so that the first few include one task of each priority."""
    counts = Counter[int]()
    sort_keys = {}
    for task in tasks:
        priority = examination_priority(task)
        counts[priority] += 1
        sort_keys[task.id] = counts[priority], priority
    return sorted(tasks, key=lambda task: sort_keys[task.id])


def _volume_faults(snapshot: ClusterSnapshot, service: Service) -> Iterator[VolumeFaultFacts]:
    """Yield the faults and blocking operations of the volumes that a service's replicas mount."""
    state = snapshot.state
    inputs = snapshot.reconcile_input
    claims = snapshot.volume_relations.usage.claims if state.volumes else {}
    # Find the nodes whose replicas count. A global service has one replica per node, which counts only if that node
    # is not down and has a task of the service.
    candidate_nodes = {NO_NODE}  # the replicas of a replicated service have no node, and always count
    for task in state.tasks_of(service.id):
        if task.value.may_start:
            candidate_nodes.add(task.value.node)
    nodes = {node for node in candidate_nodes if not state.is_down(node)}

    claimed_names = set()
    for replica, replica_claims in claims.items():
        if replica.service == service.id and replica.node in nodes:
            for claim in replica_claims:
                claimed_names.add(claim.name)

    for name in sorted(claimed_names & state.volumes.keys()):
        volume = state.volumes[name].value
        if volume.lock:
            yield VolumeFaultFacts(
                volume=name,
                cause=RootCause.VOLUME_OPERATION,
                summary=f"volume {name} is locked by a migration to Kubernetes",
                advice=f"finish the migration, or run 'swarmlet kubernetes unlock {volume.stack}' to go back",
            )
        elif (operation := state.operation_of(volume)) and blocking_operation(state, [name]):
            yield VolumeFaultFacts(
                volume=name,
                cause=RootCause.VOLUME_OPERATION,
                summary=f"the {operation.kind} of volume {name} is {describe_progress(inputs, operation)}",
                advice=_advise_on_operation(state, volume),
            )
        for fault in find_faults(inputs, volume):
            if cause := FAULT_CAUSES.get(fault.kind):
                yield VolumeFaultFacts(volume=name, cause=cause, summary=fault.summary, advice=fault.advice)


def _advise_on_operation(state: ClusterState, volume: Volume) -> str:
    if state.is_temporary_clone(volume.stack):  # cancelling it would only fail the rehearsal or the test
        return "wait for it"
    return f"wait for it, or run 'swarmlet volume cancel {volume.name}'"


def _is_relevant(snapshot: ClusterSnapshot, task: Task) -> bool:
    """Return whether a task should be running, or was stopped recently and does not belong to a job run."""
    return task.desired is DesiredTaskState.RUN or (not task.run and snapshot.now - task.stopped_at < RELEVANT_FOR_S)


def _seems_healthy(snapshot: ClusterSnapshot, service: Service) -> bool:
    """Return whether a service has no reported problem, and all tasks that should run are ready."""
    if snapshot.service_problem(service.id).message:
        return False
    for stored in snapshot.state.tasks_of(service.id):
        task = stored.value
        if task.desired is DesiredTaskState.RUN and not snapshot.is_ready(task):
            return False
    return True


def _find_failed_attempt(snapshot: ClusterSnapshot, service: Service) -> tuple[str, str]:
    """Return the reason and the id of a service's failed job run or recently rolled back revision, or empty strings.

    The id is a run id or a revision hash. A job run that is still running is returned without a reason.
    """
    state = snapshot.state
    if runs := state.job_runs_of(service.id):
        latest_run = runs[-1].value
        if latest_run.state is RunState.FAILED:
            return latest_run.reason, latest_run.id
        if latest_run.state is RunState.RUNNING:
            return "", latest_run.id

    # A rollback is a revision of its own, so the revision that failed has the preceding number.
    rollout = state.rollouts.get(service.id)
    if rollout is not None and rollout.value.rollback and snapshot.now - rollout.value.started_at < RELEVANT_FOR_S:
        if is_rollback_accepted(state, service.stack, rollout.value):
            return "", ""
        rolled_back = state.history.get(service.id, {}).get(rollout.value.number - 1)
        if rolled_back is not None and rolled_back.value.outcome is RevisionOutcome.FAILED:
            return rollout.value.reason, rolled_back.value.revision
    return "", ""


def _revision_facts(
    revision: Revision, earlier: list[Revision], decrypt: SpecDecryptor, policy: Mapping[str, str]
) -> RevisionFacts:
    """Compare a revision with the last healthy one in `earlier`, and their policies with the current `policy`."""
    healthy = next((entry for entry in earlier if entry.has_worked), None)
    changes = tuple(_describe_changes(healthy, revision, decrypt)) if healthy else ()
    if len(changes) > CHANGES_MAX:
        changes = (*changes[:CHANGES_MAX], f"and {len(changes) - CHANGES_MAX} more")

    # A baseline records the nodes and the security policy under which a revision became healthy.
    baseline_by_number = {}
    for entry in (revision, healthy):
        if entry and entry.baseline:
            baseline_by_number[entry.number] = entry.baseline
    baselines = []
    for number, baseline in baseline_by_number.items():
        policy_changes = tuple(diff_policy_summaries(baseline.policy, policy))
        baselines.append(BaselineFacts(number=number, nodes=baseline.nodes, policy_changes=policy_changes))

    return RevisionFacts(
        number=revision.number,
        revision=revision.revision,
        started_at=revision.started_at,
        was_healthy=revision.outcome is RevisionOutcome.HEALTHY,
        healthy_before=healthy.number if healthy else None,
        changes=changes,
        baselines=tuple(baselines),
    )


def _describe_changes(old: Revision, new: Revision, decrypt: SpecDecryptor) -> Iterator[str]:
    """Yield the differences between two revisions. Values are shown only for the keys that viewers may see."""
    for architecture, digest in new.image_digests.items():
        before = old.image_digests.get(architecture)
        if before is not None and before != digest:
            yield f"image digest {before[:SHORT_DIGEST_CHARS]} -> {digest[:SHORT_DIGEST_CHARS]}"
    fields = diff_service_specs(decrypt(old.spec), decrypt(new.spec))
    # List variables and labels last. The list is truncated, and a changed limit or mount matters more.
    for field in sorted(fields, key=lambda field: field.key.startswith(("environment.", "labels."))):
        if field.key.startswith(VIEWER_VISIBLE_KEYS):
            yield f"{field.key} {field.before or 'unset'} -> {field.after or 'unset'}"
        elif field.before is None:
            yield f"{field.key} added"
        elif field.after is None:
            yield f"{field.key} removed"
        else:
            yield f"{field.key} changed"


def _host_facts(snapshot: ClusterSnapshot, node: NodeId, principal: Principal) -> HostFacts:
    """Return a node's liveness and the problems of that node that `principal` may see."""
    observed_node = snapshot.observed.nodes.get(node)
    problems = observed_node.node_problems if observed_node else NodeProblems()
    # The node's other problem messages may name stacks, so they need cluster-wide read permission.
    public_problems = tuple(filter(None, (problems.engine, *problems.firewall)))
    return HostFacts(
        name=snapshot.node_name(node),
        address=observed_node.address.host if observed_node else "",
        is_alive=observed_node is not None and observed_node.liveness in (Liveness.ALIVE, Liveness.SUSPECT),
        changed_at=snapshot.state.nodes[node].value.status_since,
        problems=problems.messages if principal.has_permission(Permission.READ) else public_problems,
        engine_problem=problems.engine,
        firewall_problems=problems.firewall,
    )
