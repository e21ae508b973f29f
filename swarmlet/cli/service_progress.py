"""Show and measure the progress of services, one row for each."""

import math
from collections.abc import Sequence

from swarmlet.api.schema.services import ServiceState, ServiceView, TaskStep
from swarmlet.cli.output import ProgressPrinter, is_idle_scheduled_job
from swarmlet.model.quantities import format_size

STARTUP_QUIET_S = 3.0
"""Hide problems for this long, because they are normal while tasks start (nothing listens yet)."""


def show_services(services: Sequence[ServiceView], progress: ProgressPrinter) -> None:
    """Show what each service is doing."""
    for service in services:
        is_done = service.state is ServiceState.HEALTHY
        pull = service.pull
        count = "-" if is_idle_scheduled_job(service) else f"{service.ready}/{service.desired}"
        outdated = f", {service.outdated} of an earlier revision" if service.outdated else ""
        problem = f" ({service.problem})" if service.problem and progress.elapsed_s >= STARTUP_QUIET_S else ""
        amount = f"[{format_size(pull.done_bytes)} of {format_size(pull.total_bytes)}]" if pull else ""
        progress.update_row(service.name, f"{count} {_name_step(service)}{outdated}{problem}", amount, is_done=is_done)


def measure_services(services: Sequence[ServiceView], progress: ProgressPrinter) -> float:
    """Feed the services' counts to the stall detector, and return how long a healthy rollout may show no change.

    `progress.measure(key, value)` counts a new key, or a key's highest value so far, as progress. A crash loop is
    therefore no progress, since its tasks only repeat their steps.
    """
    for service in services:
        # Each step counts the tasks that have reached it or a later one, so go from the last step to the first. Tasks
        # under observation are also in `updated`, and must not be counted twice.
        reached = service.updated - service.steps.get(TaskStep.OBSERVING, 0)
        progress.measure((service.id, "ready"), reached)
        for step in reversed(TaskStep):
            reached += service.steps.get(step, 0)
            progress.measure((service.id, step), reached)
        progress.measure((service.id, "completed"), service.ready)
        progress.measure((service.id, "replaced"), -service.outdated)  # negated, since fewer old tasks are progress
        canary_percent = service.rollout.canary_percent if service.rollout else None
        # This key has no value: a new state or canary step is a new key, and so counts as progress.
        progress.measure((service.id, service.state, canary_percent))
        if service.pull is not None:
            # `done_bytes` drops when a node finishes its pull. The key changes then too, which resets the maximum.
            progress.measure((service.id, service.pull.total_bytes, service.updated), service.pull.done_bytes)

    # A `quiet_s` of None means that the service's work may take any time without a visible change.
    quiet_times_s = [math.inf if service.quiet_s is None else service.quiet_s for service in services]
    return max(quiet_times_s, default=0)


def _name_step(service: ServiceView) -> str:
    """Return the word for what a service is doing. While it progresses, that is the step of its slowest task."""
    if service.state is not ServiceState.PROGRESSING:
        return service.status
    if service.steps:
        return next(iter(service.steps))  # the steps are in the order in which a task passes them
    if service.pull is not None and service.updated < service.desired:
        return TaskStep.PULLING
    if service.rollout is not None and service.rollout.state == "running" and service.updated:
        return TaskStep.OBSERVING
    return "stopping" if service.stopping else TaskStep.WAITING
