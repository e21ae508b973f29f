"""Remarks: conditions that may explain slowness, errors too rare or old for a finding, and unobserved traffic."""

from collections.abc import Iterator
from functools import partial

from swarmlet.features.diagnosis.core import requests, timeline, traffic
from swarmlet.features.diagnosis.core.cases import REPEATS_MIN, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.output import QUOTE_CHARS_MAX, quote
from swarmlet.features.diagnosis.core.ranking import RankedMessage
from swarmlet.features.diagnosis.core.rules.network import describe_refusal
from swarmlet.features.diagnosis.core.rules.resources import describe_cpu_throttling, is_near_limit
from swarmlet.model.evidence import RECENT_WORK_S, TEXT_CHARS_MAX, TaskSnapshot
from swarmlet.model.quantities import format_duration, format_size

PRESSURE_PERCENT = 50.0
REMARKS_MAX = 20
QUOTED_SERVICES_MAX = 20
QUOTES_MAX = 10
SUCCESSES_SHOWN_MAX = 3
CURRENT_S = 30.0
QUOTES_OF_A_SERVICE_MAX = 4


def find_performance_remarks(facts: DiagnosisFacts) -> list[str]:
    """Return remarks on resource limits, rare errors and busy nodes.

    Limits are checked for whole stacks, since a throttled service also slows down its callers.
    """
    stacks = {facts.services[id_].stack for id_ in facts.scope.services}
    remarks: list[str] = []
    for service in facts.services.values():
        if service.stack in stacks:
            remarks += _describe_reached_limits(service)

    for service_id in facts.scope.services:
        remarks += _describe_past_errors(facts, facts.services[service_id])
    remarks += [f"{id_} is stopped" for id_ in facts.scope.services if facts.services[id_].is_stopped]

    for host in facts.hosts.values():
        for problem in host.firewall_problems:
            remarks.append(f"{host.name}: {problem}")
        for resource, percent in host.pressure:
            if percent is not None and percent >= PRESSURE_PERCENT:
                remarks.append(f"{host.name} is busy: processes wait for {resource} {percent:.0f}% of the time")
    return remarks[:REMARKS_MAX]


def describe_observations(facts: DiagnosisFacts) -> list[str]:
    """List the traffic that was and was not observed for each service in scope. Unobserved traffic may be failing."""
    observations = []
    for service_id in facts.scope.services:
        service = facts.services[service_id]
        if service.tasks and not service.is_job:
            observations.append(_describe_observed(service))
    return observations


def summarize_without_finding(facts: DiagnosisFacts) -> str:
    """Return the headline of a diagnosis that has no finding. It says "no finding" only if requests succeed."""
    services = [facts.services[id_] for id_ in facts.scope.services]
    qualifier = " in what could be examined" if facts.missing else ""
    descriptions = [traffic.describe_successes(facts, service) for service in services]
    successes = list(filter(None, descriptions))
    if not services:
        return f"no finding{qualifier}, and no service to examine"

    leads = _rank_notable_messages(_pick_quoted_cases(facts))
    if successes:
        summary = f"no finding{qualifier}: {' and '.join(successes[:SUCCESSES_SHOWN_MAX])} succeeded"
        # Those requests say nothing about a service that takes no part in them.
        for case, message in leads:
            keeps_logging_error = message.group.is_error and _count_current_repeats(case, message) == REPEATS_MIN
            if keeps_logging_error and not case.is_working:
                return f"{summary}, but {case.service.id} keeps printing {quote(message.group.text)}"
        return summary

    summary = f"no verdict{qualifier}, since no request was seen to succeed"
    for case, message in leads:
        # A program that became ready has got over what it printed before.
        last_at = max(message.group.times)
        ready_at = case.task.status.changed_at if case.task.status and case.task.is_ready else 0.0
        if last_at > ready_at and case.run.at - last_at <= RECENT_WORK_S and not message.group.is_request:
            return f"{summary}; the best lead is from {case.service.id}: {quote(message.group.text)}"
    return f"{summary}; a route or an access log would show requests"


def describe_notable_output(facts: DiagnosisFacts) -> list[str]:
    """Quote the errors and new lines of the services in scope and their peers, for a diagnosis without a finding."""
    cases = _pick_quoted_cases(facts)
    quotes = []
    for position, (case, message) in enumerate(_rank_notable_messages(cases)[:QUOTES_MAX]):
        chars_max = TEXT_CHARS_MAX if position == 0 else QUOTE_CHARS_MAX
        quotes.append(f"{case.service.id}: {timeline.describe_message(case, message, chars_max)}")
    history = []
    for case in cases:
        history += [f"{case.service.id}: {event}" for event in timeline.describe_history(case)]
    return quotes + history[:QUOTES_MAX]


def _pick_quoted_cases(facts: DiagnosisFacts) -> list[TaskUnderDiagnosis]:
    """Return a task of each service in scope. If that is a single service, add its dependencies and callers."""
    cases = []
    for service_id in facts.scope.services[:QUOTED_SERVICES_MAX]:
        if case := timeline.pick_case(facts, facts.services[service_id]):
            cases.append(case)
    if len(facts.scope.services) == len(cases) == 1:
        cases += timeline.find_peers(cases[0])
    return cases


def _rank_notable_messages(cases: list[TaskUnderDiagnosis]) -> list[tuple[TaskUnderDiagnosis, RankedMessage]]:
    """Return the best messages of each task, the best first."""
    ranked = []
    for case in cases:
        messages = sorted(case.ranked_messages, key=partial(_rate_lead, case), reverse=True)
        ranked += [(case, message) for message in messages[:QUOTES_OF_A_SERVICE_MAX]]
    return sorted(ranked, key=lambda entry: _rate_lead(*entry), reverse=True)


def _rate_lead(case: TaskUnderDiagnosis, message: RankedMessage) -> float:
    """Rate a message when no failures are known. A message that is still repeating beats one at startup."""
    return message.relevance + _count_current_repeats(case, message)


def _count_current_repeats(case: TaskUnderDiagnosis, message: RankedMessage) -> int:
    """Return how often a message was printed, up to `REPEATS_MIN`, or 0 if it has stopped."""
    times = message.group.times
    return min(len(times), REPEATS_MIN) if case.run.at - max(times) <= CURRENT_S else 0


def _describe_observed(service: ServiceFacts) -> str:
    """Describe which traffic of one service swarmlet has counted, and which traffic it cannot see."""
    ready_count = sum(task.is_desired and task.is_ready for task in service.tasks)
    seen = [f"ready tasks: {ready_count}"]
    ingress = service.requests
    if service.has_routes:
        seen.append(
            f"recent ingress requests: {ingress.requests} (5xx: {ingress.server_errors}, 4xx: {ingress.client_errors})"
        )
    seen.append(f"connections accepted from the proxy: {sum(port.proxied for port in service.ports)}")
    unseen = ["responses to other services", "outgoing connections"]
    if service.published_ports:
        unseen.insert(0, f"responses on published port {', '.join(map(str, service.published_ports))}")
    return f"{service.id}: {'; '.join(seen)}. Not observed: {'; '.join(unseen)}"


def _describe_past_errors(facts: DiagnosisFacts, service: ServiceFacts) -> Iterator[str]:
    """Yield remarks on a service's errors that are too rare or too old to produce a finding."""
    # If `describe_traffic_failures` returns a text, the errors are frequent and recent enough for a finding.
    if service.requests.server_errors and not requests.describe_traffic_failures(facts, service):
        yield f"{service.id}: {requests.describe_outcomes(service.requests, 'through the ingress')}"
    for port in service.ports:
        has_failed_connections = port.unserved + port.reset > 0
        if has_failed_connections and not requests.describe_traffic_failures(facts, service):
            yield f"{service.id}: {requests.describe_port_failures(port)}"
    yield from _describe_ignored_stop_signal(service)

    # Report the outgoing connection that was refused most often.
    recent_refusals = []
    for snapshot in _list_live_snapshots(service):
        recent_refusals += [refused for refused in snapshot.refused if snapshot.at - refused.at <= RECENT_WORK_S]
    if most_frequent := max(recent_refusals, key=lambda refused: refused.count, default=None):
        yield f"{service.id}: {describe_refusal(most_frequent)}"

    # Report the latest OOM kill only if it is old. A recent kill produces a finding instead.
    oom_kill_ages_s = []
    for task in service.tasks:
        live_snapshot = task.now  # its current state, as opposed to the snapshots of its crashes
        if live_snapshot and live_snapshot.oom_killed_at:
            oom_kill_ages_s.append(live_snapshot.at - live_snapshot.oom_killed_at)
    age_s = min(oom_kill_ages_s, default=0)
    if age_s > RECENT_WORK_S:
        yield f"{service.id}: the kernel's OOM killer killed one of its processes {format_duration(age_s)} ago"


def _describe_ignored_stop_signal(service: ServiceFacts) -> Iterator[str]:
    """Yield one remark if a replaced task had to be killed because it ignored its stop signal."""
    for task in service.tasks:
        last_run = next(iter(task.crashes), None)  # the records of its exits, the newest first
        grace_s = task.template.stop_grace_s
        if (
            not task.is_desired
            and grace_s
            and last_run
            and last_run.was_ready
            and last_run.end
            and last_run.end.ignored_stop_signal
        ):
            advice = "handle SIGTERM (`exec` the program in a script), or set `init: true` or `stop_signal`"
            yield f"{service.id}: a replaced task ignored its stop signal, and was killed after {grace_s:g} s; {advice}"
            return


def _describe_reached_limits(service: ServiceFacts) -> Iterator[str]:
    """Yield at most one remark on a service's CPU throttling, and one on its nearly exhausted memory limit."""
    task_usages = [snapshot.gauges for snapshot in _list_live_snapshots(service)]
    for usage in task_usages:
        if throttling := describe_cpu_throttling(usage):
            yield f"{service.id}: {throttling}; {_describe_limit_source(service, 'cpus')}"
            break

    for usage in task_usages:
        if is_near_limit(usage.memory_bytes, usage.memory_limit_bytes):
            limit = format_size(usage.memory_limit_bytes or 0)
            source = _describe_limit_source(service, "memory")
            yield f"{service.id}: it uses nearly all of its {limit} of memory; {source}"
            break


def _list_live_snapshots(service: ServiceFacts) -> list[TaskSnapshot]:
    """Return the current snapshot of each task of a service that is meant to run."""
    return [task.now for task in service.tasks if task.now and task.is_desired]


def _describe_limit_source(service: ServiceFacts, resource: str) -> str:
    """Name the revision that changed a resource limit, or else the Compose key that sets the limit."""
    key = f"deploy.resources.limits.{resource}"
    for revision in service.revisions:
        for change in revision.changes:
            if change.startswith(key):
                return f"revision {revision.number} changed {change}"
    return f"`{key}` sets that"
