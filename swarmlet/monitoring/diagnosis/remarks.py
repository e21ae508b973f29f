"""Remarks: conditions that may explain slowness, and errors too rare or old for a finding."""

from collections.abc import Iterator

from swarmlet.model.evidence import RECENT_WORK_S
from swarmlet.monitoring.diagnosis.circumstances import PRESSURE_PERCENT
from swarmlet.monitoring.diagnosis.facts import DiagnosisFacts, ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import format_duration, format_size
from swarmlet.monitoring.diagnosis.requests import describe_ingress_failures, describe_outcomes
from swarmlet.monitoring.diagnosis.rules.resources import describe_cpu_throttling, is_near_limit

REMARKS_MAX = 20


def find_performance_remarks(facts: DiagnosisFacts) -> list[str]:
    """Return remarks on resource limits and busy nodes. They cover whole stacks, since a callee slows its callers."""
    stacks = {facts.services[id_].stack for id_ in facts.scope.services}
    remarks = [
        line for service in facts.services.values() if service.stack in stacks for line in _limit_remarks(service)
    ]
    remarks += [line for id_ in facts.scope.services for line in _error_remarks(facts, facts.services[id_])]
    for host in facts.hosts.values():
        remarks += [
            f"{host.name} is busy: processes wait for {resource} {percent:.0f}% of the time"
            for resource, percent in host.pressure
            if percent is not None and percent >= PRESSURE_PERCENT
        ]
    return remarks[:REMARKS_MAX]


def _error_remarks(facts: DiagnosisFacts, service: ServiceFacts) -> Iterator[str]:
    if service.requests.server_errors and not describe_ingress_failures(facts, service):
        yield f"{service.id}: {describe_outcomes(service.requests, 'through the ingress')}"
    ages_s = [task.now.at - task.now.oom_killed_at for task in service.tasks if task.now and task.now.oom_killed_at]
    if (age_s := min(ages_s, default=0)) > RECENT_WORK_S:
        yield f"{service.id}: the kernel's OOM killer killed one of its processes {format_duration(age_s)} ago"


def _limit_remarks(service: ServiceFacts) -> Iterator[str]:
    gauges = [task.now.gauges for task in service.tasks if task.now and task.is_wanted]
    if throttled := next(filter(None, map(describe_cpu_throttling, gauges)), ""):
        yield f"{service.id}: {throttled}; {_describe_limit_source(service, 'cpus')}"
    if full := next((usage for usage in gauges if is_near_limit(usage.memory_bytes, usage.memory_limit_bytes)), None):
        limit = format_size(full.memory_limit_bytes or 0)
        yield f"{service.id}: it uses nearly all of its {limit} of memory; {_describe_limit_source(service, 'memory')}"


def _describe_limit_source(service: ServiceFacts, resource: str) -> str:
    key = f"deploy.resources.limits.{resource}"
    changed = (
        f"revision {revision.number} changed {change}"
        for revision in service.revisions
        for change in revision.changes
        if change.startswith(key)
    )
    return next(changed, f"`{key}` sets that")
