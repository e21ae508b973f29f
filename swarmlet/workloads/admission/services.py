"""Admission rules for services and job runs: replica counts, dependencies, pods and run concurrency."""

from collections.abc import Iterator

from swarmlet.model.ids import stack_of
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.pods import find_pod_problems
from swarmlet.model.releases.features import NeedsUpgrade, downgrade_to_level
from swarmlet.model.revision_links import find_dependency_cycle
from swarmlet.model.service.job import ConcurrencyPolicy
from swarmlet.model.spec import REPLICAS_MAX, ServiceMode, get_autoscale_settings
from swarmlet.workloads.admission.change import AdmissionReview, Initiator
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind


def check_feature_level(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject services that use features which some node's older release could not read."""
    for id_, spec in review.change.services.items():
        try:
            downgrade_to_level(spec, review.state.active_feature_level)
        except NeedsUpgrade as error:
            message = f"'{id_}': {error.with_outdated_nodes(review.context.outdated_nodes)}"
            yield AdmissionRefusal("needs-upgrade", SERVICES + id_, message, RefusalKind.CONFLICT)


def check_service_is_scalable(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject scaling a job or global service, and manual scaling of an autoscaled one."""
    id_ = review.change.scales
    if id_ is None:
        return
    spec = review.change.services[id_]
    if spec.job is not None:
        message = f"'{id_}' is a job, which has runs and no replicas; see 'swarmlet job run {id_}'"
        yield AdmissionRefusal("job-not-scalable", SERVICES + id_, message)
    elif spec.mode is ServiceMode.GLOBAL:
        message = f"'{id_}' is a global service: it has one task on every node and can't be scaled"
        yield AdmissionRefusal("global-not-scalable", SERVICES + id_, message, key="deploy.mode")
    elif (scaling := get_autoscale_settings(spec)) is not None and review.initiator is Initiator.PERSON:
        message = (
            f"'{id_}' is autoscaled between {scaling.replicas_min} and {scaling.replicas_max} replicas: change "
            "'min' and 'max' at 'x-swarmlet: autoscale:' (or remove it) and deploy again; "
            f"'swarmlet explain {id_}' explains the current replica count"
        )
        yield AdmissionRefusal("autoscaled", SERVICES + id_, message, key="x-swarmlet.autoscale")


def check_replica_count(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject replica counts that are out of range, or above one for an exclusive service."""
    for id_, spec in review.change.services.items():
        stored = review.state.services.get(id_)
        old_spec = stored.value.spec if stored else None
        # An unchanged replica count is not checked again, so that it never blocks another change.
        if old_spec and old_spec.replicas == spec.replicas and old_spec.template.exclusive == spec.template.exclusive:
            continue
        if not 0 <= spec.replicas <= REPLICAS_MAX:
            message = f"'{id_}' can't have {spec.replicas} replicas: specify a number from 0 to {REPLICAS_MAX}"
            yield AdmissionRefusal("replicas-out-of-range", SERVICES + id_, message, key="deploy.replicas")
        elif spec.template.exclusive and spec.replicas > 1:
            message = f"'{id_}' is exclusive: it can have 0 or 1 tasks, not {spec.replicas}"
            yield AdmissionRefusal("exclusive", SERVICES + id_, message, key="deploy.replicas")


def check_restart_is_not_job(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject restarting a job, which has runs instead of replicas."""
    id_ = review.change.restarts
    if id_ is not None and review.state.services[id_].value.spec.job is not None:
        message = f"'{id_}' is a job: start a run with 'swarmlet job run {id_}'"
        yield AdmissionRefusal("job-not-restartable", SERVICES + id_, message)


def check_dependency_graph(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject unknown and circular dependencies. Only deploys are checked, not rollbacks."""
    stack = review.change.deployed_stack
    if stack is None:
        return
    depends_on = {service.name: sorted(service.depends_on) for service in review.change.services.values()}
    for name, dependencies in depends_on.items():
        for dependency in dependencies:
            if dependency in depends_on:
                continue
            message = f"service '{name}' of stack '{stack}' depends on '{dependency}', which is not in the stack"
            key = f"depends_on.{dependency}"
            yield AdmissionRefusal("unknown-dependency", f"{SERVICES}{stack}.{name}", message, key=key)
    if cycle := find_dependency_cycle(depends_on):
        message = f"services of stack '{stack}' have a dependency cycle: {' -> '.join(cycle)}"
        yield AdmissionRefusal("dependency-cycle", STACKS + stack, message)


def check_pod_compatibility(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject changes that make a pod's members incompatible, including its unchanged members."""
    state = review.state
    change = review.change
    stacks_with_pods = [stack_of(id_) for id_, spec in change.services.items() if spec.template.pod]
    for stack in dict.fromkeys(stacks_with_pods):
        old_specs = {id_: stored.value.spec for id_, stored in state.services.items() if stored.value.stack == stack}
        new_specs = [spec for id_, spec in change.services.items() if stack_of(id_) == stack]
        new_specs += [old_specs[id_] for id_ in change.unchanged_services(state) if id_ in old_specs]

        # A problem that exists already must not block the change.
        existing_faults = set(find_pod_problems(old_specs.values()))
        for fault in find_pod_problems(new_specs):
            if fault not in existing_faults:
                yield AdmissionRefusal("pod", f"{SERVICES}{stack}.{fault.service}", str(fault), key="x-swarmlet.pod")


CONCURRENT_RUNS_MAX = 10
"""The most runs of one job that may be active at once, if its concurrency policy allows several."""


def check_run_concurrency(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a job run that violates the concurrency policy, or a global run without eligible nodes."""
    run = review.change.run
    if run is None:
        return
    job = run.service
    active_runs = review.change.active_runs

    if active_runs and run.policy.concurrency is ConcurrencyPolicy.FORBID:
        message = (
            f"run {active_runs[-1]} of '{job}' is still active, and its concurrency policy forbids another run: wait, "
            f"or cancel it with 'swarmlet job cancel {active_runs[-1]}'"
        )
        yield AdmissionRefusal("run-conflict", SERVICES + job, message, RefusalKind.CONFLICT)
    elif len(active_runs) >= CONCURRENT_RUNS_MAX:
        message = f"{len(active_runs)} runs of '{job}' are still active, which is the maximum: wait, or cancel one"
        yield AdmissionRefusal("run-conflict", SERVICES + job, message, RefusalKind.CONFLICT)
    elif not run.nodes and review.state.services[job].value.spec.mode is ServiceMode.GLOBAL:
        message = f"'{job}' is a global job, but no node is eligible to run it"
        yield AdmissionRefusal("no-node-for-run", SERVICES + job, message, RefusalKind.CONFLICT)
