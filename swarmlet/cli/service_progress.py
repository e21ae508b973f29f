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
    """Report how far the services have come, and return how long they may rightly show no change.

    A crash loop sets no new record, since its tasks only repeat their steps.
    """
    for service in services:
        # Each step counts the tasks that have reached it or a later one.
        reached = service.updated - service.steps.get(TaskStep.OBSERVING, 0)
        progress.measure((service.id, "ready"), reached)
        for step in reversed(TaskStep):
            reached += service.steps.get(step, 0)
            progress.measure((service.id, step), reached)
        progress.measure((service.id, "completed"), service.ready)
        progress.measure((service.id, "replaced"), -service.outdated)
        progress.measure((service.id, service.state, service.rollout and service.rollout.canary_percent))
        if service.pull is not None:  # the total changes when a node starts or finishes
            progress.measure((service.id, service.pull.total_bytes, service.updated), service.pull.done_bytes)

    quiet_times_s = [math.inf if service.quiet_s is None else service.quiet_s for service in services]
    return max(quiet_times_s, default=0)


def _name_step(service: ServiceView) -> str:
    if service.state is not ServiceState.PROGRESSING:
        return service.status
    if service.steps:
        return next(iter(service.steps))
    if service.pull is not None and service.updated < service.desired:
        return TaskStep.PULLING
    if service.rollout is not None and service.rollout.state == "running" and service.updated:
        return TaskStep.OBSERVING
    return "stopping" if service.stopping else TaskStep.WAITING
