"""Diagnosis facts from this node's in-memory state, limited to what a viewer of the stacks may see."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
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
from swarmlet.model.volume_claims import blocking_operation
from swarmlet.workloads.admission.policies.summary import diff_policy_summaries, summarize_policy
from swarmlet.workloads.controllers.stacks.diff import diff_service_specs
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.scheduler.filters import data_locality
from swarmlet.workloads.scheduler.rules import rule_display_name

TASKS_OF_A_SERVICE_MAX = 50
REVISIONS_MAX = 3
CHANGES_MAX = 12
VOLUME_FAULTS_MAX = 10
FAULT_CAUSES = {
    FaultKind.NODE_LOST: RootCause.VOLUME_UNAVAILABLE,
    FaultKind.DATA_MISSING: RootCause.VOLUME_MISSING,
    FaultKind.DISK_FULL: RootCause.DISK_FULL,
}
RELEVANT_FOR_S = 900.0
"""How long a rollback, or a task killed while stopping, is still reported."""
SpecDecryptor = Callable[[ServiceSpec], ServiceSpec]
"""Decrypts a spec. Encrypted values all look alike, so specs are decrypted before comparison."""


def collect_local_facts(
    snapshot: ClusterSnapshot, vault: Vault, scope: DiagnosisScope, principal: Principal
) -> DiagnosisFacts:
    """Collect diagnosis input on the selected services and on those that share their stacks or networks."""
    visible = [stored.value for id_, stored in sorted(snapshot.state.services.items()) if principal.can_read(id_)]
    in_scope = frozenset(scope.services)
    stacks = {service.stack for service in visible if service.id in in_scope}
    networks: set[str] = set()
    published: list[int] = []
    for service in visible:
        if service.stack in stacks:
            networks.update(service.networks)
        published += [port.published for port in service.spec.template.ports if port.published]

    # The number of services is limited, so those in scope come first, and then those that seem to fail.
    chosen = [service for service in visible if not networks.isdisjoint(service.networks)]
    chosen.sort(key=lambda service: (service.id not in in_scope, _seems_healthy(snapshot, service)))
    services = {service.id: service_facts(snapshot, vault, service, scope) for service in chosen[:SERVICES_MAX]}
    hosts = sorted((_host(snapshot, node, principal) for node in snapshot.state.nodes), key=lambda host: host.is_alive)
    left_out = len(chosen) - len(services)
    return DiagnosisFacts(
        at=snapshot.now,
        scope=scope.model_copy(update={"services": tuple(id_ for id_ in services if id_ in in_scope)}),
        services={str(id_): facts for id_, facts in services.items()},
        hosts={host.name: host for host in hosts},
        published_ports=(*published, *snapshot.http_ports),
        missing=(f"{left_out} services were not examined: specify a stack or a service",) if left_out else (),
    )


def service_facts(snapshot: ClusterSnapshot, vault: Vault, service: Service, scope: DiagnosisScope) -> ServiceFacts:
    """Return the diagnosis facts about one service, its revisions and its tasks."""
    state = snapshot.state
    spec = service.spec
    problem = snapshot.service_problem(service.id)
    failure, attempt = _failed_attempt(snapshot, service)
    tasks = _collect_tasks(snapshot, service, scope, attempt)
    history = [stored.value for _, stored in sorted(state.history.get(service.id, {}).items(), reverse=True)]
    opened = partial(decrypt_spec, state, vault, service.id)
    policy = summarize_policy(state, service, snapshot.now)
    deploy = state.current_stack_revision(service.stack)
    is_counted = spec.mode is ServiceMode.REPLICATED and spec.job is None and not state.is_scaled_to_zero(service.id)
    return ServiceFacts(
        id=service.id,
        revision=service.revision,
        replicas=spec.replicas if is_counted else None,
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
        waits_for_data=any(group.reason == rule_display_name(data_locality) for group in problem.unplaceable),
        volume_faults=tuple(islice(_volume_faults(snapshot, service), VOLUME_FAULTS_MAX)),
        per_node=problem.per_node,
        closed_ports=tuple(describe_closed_ports(snapshot.observed, service, snapshot.http_ports)),
        failure=failure,
        revisions=tuple(
            _revision(revision, history[at + 1 :], opened, policy)
            for at, revision in enumerate(history[:REVISIONS_MAX])
        ),
        tasks=tuple(tasks[:TASKS_OF_A_SERVICE_MAX]),
        is_in_last_deploy=deploy is not None and spec.name in deploy.value.changed,
    )


def _collect_tasks(
    snapshot: ClusterSnapshot, service: Service, scope: DiagnosisScope, failed_attempt: str
) -> list[TaskFacts]:
    """Return a service's relevant tasks: those that the scope names, and then a representative order of the rest."""
    tasks = [stored.value for stored in snapshot.state.tasks_of(service.id)]
    tasks.sort(key=lambda task: -task.created_at)

    relevant = []
    for task in tasks:
        has_failed = failed_attempt == (task.run or task.revision) or scope.tasks == (task.id,)
        if has_failed or _is_relevant(snapshot, task):
            node_name = snapshot.node_name(task.node)
            status = snapshot.task_status(task)
            relevant.append(TaskFacts.from_task(task, node_name, status, is_of_failed_attempt=has_failed))

    named_ids = frozenset(scope.tasks or ())
    return sorted(_interleave_by_priority(relevant), key=lambda task: task.id not in named_ids)


def examination_priority(task: TaskFacts) -> int:
    """Return a task's priority for failure diagnosis. Tasks with lower values are examined first."""
    if not task.is_desired:
        return 1 if task.is_of_failed_attempt else 4
    if not task.is_ready:
        return 0
    return 2 if task.status and task.status.restarts else 3


def _interleave_by_priority(tasks: list[TaskFacts]) -> list[TaskFacts]:
    """Interleave tasks by priority, so that the first few are a representative sample."""
    counts = Counter[int]()
    places = {}
    for task in tasks:
        priority = examination_priority(task)
        counts[priority] += 1
        places[task.id] = counts[priority], priority
    return sorted(tasks, key=lambda task: places[task.id])


def _volume_faults(snapshot: ClusterSnapshot, service: Service) -> Iterator[VolumeFaultFacts]:
    state = snapshot.state
    inputs = snapshot.reconcile_input
    claims = snapshot.volume_relations.usage.claims if state.volumes else {}
    # A global service is not expected to run on a node that is down, so only its tasks' nodes count.
    candidate_nodes = {NO_NODE}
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
                advice=f"finish 'swarmlet stack migrate', or run 'swarmlet stack unlock {volume.stack}' to go back",
            )
        elif (operation := state.operation_of(volume)) and blocking_operation(state, [name]):
            yield VolumeFaultFacts(
                volume=name,
                cause=RootCause.VOLUME_OPERATION,
                summary=f"the {operation.kind} of volume {name} is {describe_progress(inputs, operation)}",
                advice=f"wait for it, or run 'swarmlet volume cancel {name}'",
            )
        for fault in find_faults(inputs, volume):
            if cause := FAULT_CAUSES.get(fault.kind):
                yield VolumeFaultFacts(volume=name, cause=cause, summary=fault.summary, advice=fault.advice)


def _is_relevant(snapshot: ClusterSnapshot, task: Task) -> bool:
    return task.desired is DesiredTaskState.RUN or (not task.run and snapshot.now - task.stopped_at < RELEVANT_FOR_S)


def _seems_healthy(snapshot: ClusterSnapshot, service: Service) -> bool:
    if snapshot.service_problem(service.id).message:
        return False
    for stored in snapshot.state.tasks_of(service.id):
        task = stored.value
        if task.desired is DesiredTaskState.RUN and not snapshot.is_ready(task):
            return False
    return True


def _failed_attempt(snapshot: ClusterSnapshot, service: Service) -> tuple[str, str]:
    """Return the reason for the latest failure, and its run id or revision hash."""
    state = snapshot.state
    for run in (stored_run.value for stored_run in state.job_runs_of(service.id)[-1:]):
        if run.state in (RunState.FAILED, RunState.RUNNING):
            return run.reason if run.state is RunState.FAILED else "", run.id
    stored = state.rollouts.get(service.id)
    if stored is not None and stored.value.rollback and snapshot.now - stored.value.started_at < RELEVANT_FOR_S:
        undone = state.history.get(service.id, {}).get(stored.value.number - 1)
        if undone is not None and undone.value.outcome is RevisionOutcome.FAILED:
            return stored.value.reason, undone.value.revision
    return "", ""


def _revision(
    revision: Revision, earlier: list[Revision], opened: SpecDecryptor, policy: Mapping[str, str]
) -> RevisionFacts:
    healthy = next((entry for entry in earlier if entry.outcome is RevisionOutcome.HEALTHY), None)
    changes = tuple(_changes(healthy, revision, opened)) if healthy else ()
    if len(changes) > CHANGES_MAX:
        changes = (*changes[:CHANGES_MAX], f"and {len(changes) - CHANGES_MAX} more")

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


def _changes(old: Revision, new: Revision, opened: SpecDecryptor) -> Iterator[str]:
    for architecture, digest in new.image_digests.items():
        if (before := old.image_digests.get(architecture, digest)) != digest:
            yield f"image digest {before[:19]} -> {digest[:19]}"
    fields = diff_service_specs(opened(old.spec), opened(new.spec))
    # Variables and labels come last: many of them must not push a limit or a mount off the list.
    for field in sorted(fields, key=lambda field: field.key.startswith(("environment.", "labels."))):
        if field.key.startswith(VIEWER_VISIBLE_KEYS):
            yield f"{field.key} {field.before or 'unset'} -> {field.after or 'unset'}"
        elif field.before is None:
            yield f"{field.key} added"
        elif field.after is None:
            yield f"{field.key} removed"
        else:
            yield f"{field.key} changed"


def _host(snapshot: ClusterSnapshot, node: NodeId, principal: Principal) -> HostFacts:
    seen = snapshot.observed.nodes.get(node)
    problems = seen.node_problems if seen else NodeProblems()
    public = tuple(filter(None, (problems.engine, *problems.firewall)))  # other messages name stacks
    return HostFacts(
        name=snapshot.node_name(node),
        address=seen.address.host if seen else "",
        is_alive=seen is not None and seen.liveness in (Liveness.ALIVE, Liveness.SUSPECT),
        changed_at=snapshot.state.nodes[node].value.status_since,
        problems=problems.messages if principal.has_permission(Permission.READ) else public,
        engine_problem=problems.engine,
        firewall_problems=problems.firewall,
    )
