"""The admission chain: apply defaults, then validation rules, then security policies.

A rule is a small function that takes an `AdmissionReview` and yields one-line refusals. The refusals of all rules are
reported together. A rule checks only what the change introduces, so an existing problem never blocks scaling. Policies
are stricter: they check the whole of each service that changes or grows.

The verdict is valid only while the state that admission read is unchanged. So `admit_change` also returns guards:
transaction preconditions that fail if one of those objects has been modified since.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.ids import stack_of
from swarmlet.model.objects import NODES, SERVICES, STACKS, PortClaimLock
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Operation, RevisionPrecondition, build_write
from swarmlet.workloads.admission import clones, ingress, nodes, ports, secrets, services, volumes
from swarmlet.workloads.admission.change import (
    EMPTY_ADMISSION_CONTEXT,
    AdmissionContext,
    AdmissionReview,
    DesiredChange,
    Initiator,
)
from swarmlet.workloads.admission.limits import check_task_limit
from swarmlet.workloads.admission.policies.enforcement import check_security_policies, policy_store_keys
from swarmlet.workloads.admission.policies.vulnerabilities import check_vulnerabilities
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal

Rule = Callable[[AdmissionReview], Iterator[AdmissionRefusal]]
RULES: tuple[Rule, ...] = (
    services.check_feature_level,
    services.check_service_is_scalable,
    services.check_replica_count,
    services.check_restart_is_not_job,
    services.check_dependency_graph,
    services.check_pod_compatibility,
    secrets.check_secret_access,
    *volumes.SELF_CONTAINED_RULES,
    volumes.check_existing_volumes,
    volumes.check_declared_protection,
    volumes.check_other_stacks_writers,
    ports.check_port_conflicts,
    ports.check_reserved_ports,
    ingress.check_ingress_conflicts,
    ingress.check_middleware_conflicts,
    clones.check_preview_names,
    clones.check_unsanitized_clones,
    nodes.check_label_syntax,
    nodes.check_label_count,
    nodes.check_node_deletion,
    services.check_run_concurrency,
)
POLICIES: tuple[Rule, ...] = (check_security_policies, check_vulnerabilities, check_task_limit)
"""Security policy checks, which run only if the change passes all rules."""


class AdmittedChange(NamedTuple):
    """A change that passed admission, with the preconditions and extra operations to commit it with."""

    change: DesiredChange
    compares: tuple[RevisionPrecondition, ...]
    """Preconditions that fail the transaction if an object that admission read has been modified since."""
    operations: tuple[Operation, ...]
    """Extra writes that make concurrent claims of ports, routes or volumes conflict."""


def admit_change(
    state: ClusterState,
    change: DesiredChange,
    initiator: Initiator = Initiator.PERSON,
    context: AdmissionContext = EMPTY_ADMISSION_CONTEXT,
    now: float = math.inf,
) -> AdmittedChange:
    """Validate a change and return it with defaults filled in. Raises `AdmissionError`.

    `now` is wall-clock time. Without it, no policy exception applies.
    """
    review = AdmissionReview(state, change, initiator, context, now)
    # Fill in the defaults first, so that the rules see the specs as they will be stored.
    review = replace(review, change=ports.allocate_dynamic_ports(review))
    review = replace(review, change=volumes.complete_mounts(review))

    _enforce(RULES, review)
    # A copy of a stack has only services that already passed the policies, with fewer privileges.
    if not context.is_copy:
        _enforce(POLICIES, review)

    # The caller commits the change with these preconditions, so it fails if the state has changed meanwhile.
    claim_guards, operations = _claim_guards(review)
    task_limit_guards = _task_limit_guards(review)
    policy_guards = _guard_keys(state, policy_store_keys(review))
    read_guards = _read_guards(state, review.change)
    return AdmittedChange(review.change, (*read_guards, *claim_guards, *task_limit_guards, *policy_guards), operations)


def _enforce(rules: Iterable[Rule], review: AdmissionReview) -> None:
    """Raise `AdmissionError` with the refusals of all rules, if there are any."""
    refusals: list[AdmissionRefusal] = []
    for rule in rules:
        refusals += rule(review)
    if refusals:
        raise AdmissionError(*refusals)


def _claim_guards(review: AdmissionReview) -> tuple[tuple[RevisionPrecondition, ...], tuple[Operation, ...]]:
    """Return the precondition and the write that serialize new claims of ports, ingress routes and volumes.

    Every such claim rewrites one cluster-wide lock object, so that two stacks cannot take the same port concurrently.
    """
    claims_routes_or_volumes = bool(ingress.new_ingress_locations(review)) or volumes.has_new_written_volumes(review)
    if not claims_routes_or_volumes and not ports.new_port_claims(review):
        return (), ()
    claimant = min(review.change.services)  # any service of the change will do
    lock_write = build_write(PortClaimLock(by=claimant), review.state.port_claim_lock)
    if claims_routes_or_volumes or ports.new_port_claims(review, exclude_rollback_ports=True):
        return lock_write.compares, lock_write.operations
    # This is a rollback that only takes back ports reserved for it. It checks the lock but does not rewrite it, so that
    # concurrent rollbacks do not conflict with each other.
    return lock_write.compares, ()


def _task_limit_guards(review: AdmissionReview) -> tuple[RevisionPrecondition, ...]:
    """Return preconditions on the other services of a stack in which a user scales a service up.

    Without them, two concurrent requests could each stay below the stack's task limit and exceed it together.
    """
    state = review.state
    scaled_id = review.change.scales
    if scaled_id is None or review.initiator is Initiator.CLUSTER:
        return ()
    current = state.services[scaled_id].value
    if review.change.services[scaled_id].replicas <= current.spec.replicas:
        return ()

    guards = []
    for id_ in review.change.unchanged_services(state):
        stored = state.services[id_]
        if stored.value.stack == current.stack:
            guards.append(stored.unchanged_precondition)
    return tuple(guards)


def _read_guards(state: ClusterState, change: DesiredChange) -> list[RevisionPrecondition]:
    """Return preconditions on the changed objects, on all of a deployed stack, and on all members of changed pods."""
    changed_pods = set()
    for id_, spec in change.services.items():
        if spec.template.pod:
            changed_pods.add((stack_of(id_), spec.template.pod))

    service_ids = set(change.services)
    if changed_pods or change.deployed_stack:
        for id_, stored in state.services.items():
            service = stored.value
            if service.stack == change.deployed_stack or (service.stack, service.spec.template.pod) in changed_pods:
                service_ids.add(id_)

    keys = [SERVICES + id_ for id_ in service_ids]
    keys += [NODES + id_ for id_ in change.nodes]
    if change.deployed_stack:
        keys.append(STACKS + change.deployed_stack)
    return _guard_keys(state, keys)


def _guard_keys(state: ClusterState, keys: Iterable[str]) -> list[RevisionPrecondition]:
    """Return, for each store key, a precondition that its object is still at the revision in `state`."""
    return [RevisionPrecondition(key, state.revision_of(key)) for key in sorted(keys)]
