"""One-off commands (`swarmlet run`): a job run with a single task, made from any service's current template.

Invariants:
- The command gets at most one task. It is not retried after a failure or the loss of its node.
- The task belongs to the service, so it has the service's secrets, networks, network policy and volumes. It is not a
  replica: `ClusterState.tasks_of` leaves it out, so it gets no traffic and takes no part in rollouts or scaling.
- It runs whether or not its service is stopped, and waits for the service's dependencies as in Compose.
- A deploy cancels a command that has not started, and lets one that has started finish.
- Every run has a deadline, and the leader deletes a finished run that its client has left behind.
"""

from msgspec.structs import replace

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.service.container import Logging
from swarmlet.model.service.job import JobPolicy, JobRun, OneOffOverrides, OneOffRun, RunId, RunTrigger
from swarmlet.model.service.placement import ServiceAffinity
from swarmlet.model.spec import ImageHealthCheck, RestartCondition, RestartPolicy, ServiceMode, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, DesiredChange, RefusalKind, admit_change
from swarmlet.workloads.admission.refusals import require_service
from swarmlet.workloads.controllers.jobs.runs import JobRunPlan, plan_run
from swarmlet.workloads.controllers.jobs.triggers import run_id
from swarmlet.workloads.controllers.view.cluster import ClusterView

ACTIVE_RUNS_MAX = 10
"""How many one-off commands a service may have running at the same time."""

OUTPUT_BYTES_MAX = 256 << 20
"""The size of a command's log. It must hold a dump that the command writes faster than the client reads it."""


def one_off_id(service: ServiceId, name: str) -> RunId:
    """Return the id of the run that a client has given this name. Names cannot collide across services."""
    return run_id(service, RunTrigger.ONE_OFF, name)


def start_one_off_run(
    state: ClusterState,
    service: ServiceId,
    name: str,
    overrides: OneOffOverrides,
    timeout_s: float,
    now: float,
    needs_dependencies: bool = True,
) -> Transaction:
    """Return the transaction that starts a one-off command; it is empty if a run of that name exists.

    Raises:
        AdmissionError: If the service is unknown or exclusive, has too many commands running, or admission refuses the
        task.
    """
    stored = require_service(state, service)
    id_ = one_off_id(service, name)
    if id_ in state.one_off_runs:
        return Transaction((), ())  # a client's retry must not start the command twice

    if stored.value.spec.template.exclusive:  # such a service must never have two tasks running
        message = f"'{service}' is exclusive and cannot have a second task: use 'swarmlet exec {service}'"
        raise AdmissionError(AdmissionRefusal("exclusive", SERVICES + service, message))
    active_count = sum(run.value.state.is_active for run in state.one_off_runs_of(service))
    if active_count >= ACTIVE_RUNS_MAX:
        message = f"'{service}' already has {ACTIVE_RUNS_MAX} one-off commands running: wait until one has ended"
        raise AdmissionError(AdmissionRefusal("run-conflict", SERVICES + service, message, RefusalKind.CONFLICT))

    run = OneOffRun(
        id=id_,
        service=service,
        number=1,
        revision=stored.value.revision,
        policy=JobPolicy(retries=0, deadline_s=timeout_s),
        cause=RunTrigger.ONE_OFF,
        created_at=now,
        overrides=overrides,
        needs_dependencies=needs_dependencies,
    )
    # The overrides change the task's template, so admission checks the spec that will really run.
    change = DesiredChange({service: _as_job(stored.value, run)}, is_one_off=True)
    guards = admit_change(state, change, now=now).compares
    return build_write(run, None, f"{service}: one-off command {id_} requested").with_preconditions(*guards)


def remove_one_off_run(state: ClusterState, service: ServiceId, name: str) -> Transaction:
    """Return the transaction that deletes a one-off run, if it exists. The leader then stops and deletes its task."""
    stored = state.one_off_runs.get(one_off_id(service, name))
    if stored is None:
        return Transaction((), ())
    return stored.build_delete(f"{service}: one-off command {stored.value.id} removed")


def plan_one_off_runs(view: ClusterView, service: Versioned[Service]) -> dict[RunId, JobRunPlan]:
    """Plan each of the service's one-off runs as the only run of a job."""
    plans = {}
    for stored in view.state.one_off_runs_of(service.value.id):
        # Pretend that the service is a job, so that the planning of job runs applies. This job is never stored. It
        # keeps the version number of the stored service, so the task is created only if the real service is unchanged.
        job = service.value.model_copy(update={"spec": _as_job(service.value, stored.value)})
        versioned_job = replace(service, value=job)
        versioned_run: Versioned[JobRun] = Versioned(stored.value, stored.revision)  # only widens the type
        plan = plan_run(view, versioned_job, versioned_run, is_latest=True, is_redeployed=False)

        # When the run ends, store the exit code of its only task in it.
        ends_in_this_pass = stored.value.state.is_active and not plan.run.state.is_active
        if ends_in_this_pass and plan.tasks:
            assert isinstance(plan.run, OneOffRun)
            plan.run = plan.run.model_copy(update={"exit_code": plan.tasks[-1].exit_code})
        plans[stored.value.id] = plan
    return plans


def _as_job(service: Service, run: OneOffRun) -> ServiceSpec:
    """Return the service as a job that runs the command once and serves nothing."""
    spec = service.spec
    template = spec.template
    # The overrides `tty` and `stdin_open` belong in the container options. The others are fields of the task template.
    overrides = run.overrides.model_dump(exclude_none=True)
    options = {name: overrides.pop(name) for name in ("tty", "stdin_open")}
    # Replace the logging options, because the command's output is read from the task's log.
    options["logging"] = Logging(size_bytes_max=OUTPUT_BYTES_MAX)

    template_changes = {
        **overrides,
        # The command is not a replica: it is never restarted or probed, and gets no traffic.
        "restart": RestartPolicy(condition=RestartCondition.NEVER),
        "health_check": None,
        "image_health_check": ImageHealthCheck(),
        "readiness": None,
        "ports": (),
        "exposed_ports": (),
        "ingress_ports": (),
        "scraped_ports": (),
        "proxy_protocol": (),
        "pod": "",
        "exclusive": False,
        # Reserve nothing, because the command may have to run on the node with the service's data, where a replica may
        # already reserve most of the capacity. Resource limits still apply.
        "reservations": template.reservations.model_copy(update={"cpus": 0.0, "memory_bytes": 0}),
        "options": template.options.model_copy(update=options),
    }

    # Prefer a node that runs a replica, because it already has the image.
    replica_affinity = ServiceAffinity(service=service.id, required=False)
    # Lift the limit on tasks per node (0 means none), which the replicas may have used up.
    placement = spec.placement.model_copy(update={"affinities": (replica_affinity,), "per_node_max": 0})
    return spec.model_copy(
        update={
            "template": template.model_copy(update=template_changes),
            "job": run.policy,
            "mode": ServiceMode.REPLICATED,
            "replicas": 1,
            "placement": placement,
            "autoscale": None,
            "ingress": (),
        }
    )
