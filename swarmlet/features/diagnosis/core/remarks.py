"""Remarks: conditions that may explain slowness, errors too rare or old for a finding, and unobserved traffic."""

from collections.abc import Iterator

from swarmlet.features.diagnosis.core import requests, timeline
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.rules.network import describe_refusal
from swarmlet.features.diagnosis.core.rules.resources import describe_cpu_throttling, is_near_limit
from swarmlet.model.evidence import RECENT_WORK_S
from swarmlet.model.quantities import format_duration, format_size

PRESSURE_PERCENT = 50.0
REMARKS_MAX = 20
QUOTED_SERVICES_MAX, QUOTES_MAX, QUOTES_OF_A_SERVICE_MAX = 20, 10, 4


def find_performance_remarks(facts: DiagnosisFacts) -> list[str]:
    """Return remarks on resource limits and busy nodes. They cover whole stacks, since a callee slows its callers."""
    stacks = {facts.services[id_].stack for id_ in facts.scope.services}
    remarks = [
        line for service in facts.services.values() if service.stack in stacks for line in _limit_remarks(service)
    ]
    remarks += [line for id_ in facts.scope.services for line in _error_remarks(facts, facts.services[id_])]
    remarks += [f"{id_} is stopped" for id_ in facts.scope.services if facts.services[id_].is_stopped]
    for host in facts.hosts.values():
        remarks += [f"{host.name}: {problem}" for problem in host.firewall_problems]
        remarks += [
            f"{host.name} is busy: processes wait for {resource} {percent:.0f}% of the time"
            for resource, percent in host.pressure
            if percent is not None and percent >= PRESSURE_PERCENT
        ]
    return remarks[:REMARKS_MAX]


def describe_observations(facts: DiagnosisFacts) -> list[str]:
    """State for each serving service in scope which traffic was observed, since the rest may fail without a finding."""
    services = (facts.services[id_] for id_ in facts.scope.services)
    return [_describe_observed(service) for service in services if service.tasks and not service.is_job]


def describe_notable_output(facts: DiagnosisFacts) -> list[str]:
    """Quote the errors and new lines of the services in scope and their peers, for a diagnosis without a finding."""
    picked = (timeline.pick_case(facts, facts.services[id_]) for id_ in facts.scope.services[:QUOTED_SERVICES_MAX])
    cases = [case for case in picked if case]
    cases += timeline.find_peers(cases[0]) if len(facts.scope.services) == len(cases) == 1 else ()
    ranked = [(line, case) for case in cases for line in timeline.rank_own_lines(case)[:QUOTES_OF_A_SERVICE_MAX]]
    ranked.sort(key=lambda item: -item[0].relevance)
    history = [f"{case.service.id}: {line}" for case in cases for line in timeline.describe_history(case)]
    return [*(f"{case.service.id}: {line.text}" for line, case in ranked[:QUOTES_MAX]), *history[:QUOTES_MAX]]


def _describe_observed(service: ServiceFacts) -> str:
    seen, ingress = (
        [f"ready tasks: {sum(task.is_desired and task.is_ready for task in service.tasks)}"],
        service.requests,
    )
    if service.has_routes:
        seen.append(
            f"recent ingress requests: {ingress.requests} (5xx: {ingress.server_errors}, 4xx: {ingress.client_errors})"
        )
    seen.append(f"connections accepted from the proxy: {sum(port.proxied for port in service.ports)}")
    unseen = ["responses to other services", "outgoing connections"]
    if service.published_ports:
        unseen.insert(0, f"responses on published port {', '.join(map(str, service.published_ports))}")
    return f"{service.id}: {'; '.join(seen)}. Not observed: {'; '.join(unseen)}"


def _error_remarks(facts: DiagnosisFacts, service: ServiceFacts) -> Iterator[str]:
    if service.requests.server_errors and not requests.describe_traffic_failures(facts, service):
        yield f"{service.id}: {requests.describe_outcomes(service.requests, 'through the ingress')}"
    yield from (
        f"{service.id}: {requests.describe_port_failures(port)}"
        for port in service.ports
        if port.unserved + port.reset and not requests.describe_traffic_failures(facts, service)
    )
    yield from _stop_remarks(service)
    runs = [task.now for task in service.tasks if task.now and task.is_desired]
    refusals = (refused for run in runs for refused in run.refused if run.at - refused.at <= RECENT_WORK_S)
    if refused := max(refusals, key=lambda refused: refused.count, default=None):
        yield f"{service.id}: {describe_refusal(refused)}"
    ages_s = [task.now.at - task.now.oom_killed_at for task in service.tasks if task.now and task.now.oom_killed_at]
    if (age_s := min(ages_s, default=0)) > RECENT_WORK_S:
        yield f"{service.id}: the kernel's OOM killer killed one of its processes {format_duration(age_s)} ago"


def _stop_remarks(service: ServiceFacts) -> Iterator[str]:
    for task in service.tasks:
        last, grace_s = next(iter(task.crashes), None), task.template.stop_grace_s
        if not task.is_desired and grace_s and last and last.was_ready and last.end and last.end.ignored_stop_signal:
            advice = "handle SIGTERM (`exec` the program in a script), or set `init: true` or `stop_signal`"
            yield f"{service.id}: a replaced task ignored its stop signal, and was killed after {grace_s:g} s; {advice}"
            return


def _limit_remarks(service: ServiceFacts) -> Iterator[str]:
    gauges = [task.now.gauges for task in service.tasks if task.now and task.is_desired]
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
