"""What ends: jobs as Jobs and CronJobs, and services that end by themselves, without being jobs.

Rules: each task is on its own, as here, so several of them are indices with retries of their own, of which one that
fails ends no other. A job's completion that fails, fails the Job. Where something in a pod may run once only, nothing
in it is tried again.

Schedules are read there by robfig/cron's `ParseStandard`: it has no seconds, Sunday is 0 and never 7, macros are in
lower case, `L` and `#` are unknown. Where both fields of days restrict the days, one that begins with `*` (`*/2`) has
to match as well here, as in Debian's cron; there either will do.
"""

from swarmlet.model.service.job import Concurrency, JobPolicy
from swarmlet.model.spec import Mode, RestartCondition
from swarmlet.workloads.kubernetes.document import Document, Notes, said, seconds
from swarmlet.workloads.kubernetes.members import Group, PodMember

USUAL_BACKOFF_S = 10.0
"""Kubernetes' own, doubled with each failure, up to six minutes."""
UNLIMITED = 2**31 - 1
"""The largest number that is taken. Left out, the limit would be 6."""
SCHEDULE_KEY = "x-swarmlet.job.schedule"
_KEY = "x-swarmlet.job"
_CONCURRENCY = {Concurrency.ALLOW: "Allow", Concurrency.FORBID: "Forbid", Concurrency.REPLACE: "Replace"}
_CRON_FIELDS = 5
_SUNDAY_ALSO = 7
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


def job_of(member: PodMember, policy: JobPolicy, pod: Document) -> Document:
    spec, names, notes = member.spec, member.names, member.notes
    is_global = spec.mode is Mode.GLOBAL
    notes.add_if(is_global, "deploy.mode", "a job on every node can't be said: it runs once, somewhere")
    notes.add_if(spec.template.ports, "ports", "nobody reaches a Job: it has no Service")
    notes.add_if(policy.backoff_s != USUAL_BACKOFF_S, f"{_KEY}.backoff", "is 10 s there, doubled with each failure")
    slots = "SWARMLET_SLOT is JOB_COMPLETION_INDEX there, which begins with 0"
    notes.add_if(policy.completions > 1, f"{_KEY}.completions", slots)
    completions = 1 if is_global else policy.completions
    job = said(
        completionMode="Indexed",
        completions=completions,
        parallelism=policy.at_once(completions),
        backoffLimitPerIndex=policy.retries,
        maxFailedIndexes=0,
        activeDeadlineSeconds=seconds(policy.deadline_s) or None,
        template=pod,
    )
    if not policy.schedule:
        notes.add(_KEY, "it runs when it is applied: delete the Job before you apply another version")
        return names.manifest("batch/v1 Job", **job)
    return names.manifest(
        "batch/v1 CronJob",
        schedule=cron_of(policy.schedule, notes),
        timeZone="Etc/UTC" if policy.time_zone == "UTC" else policy.time_zone,
        concurrencyPolicy=_CONCURRENCY[policy.concurrency],
        successfulJobsHistoryLimit=policy.history_succeeded,
        failedJobsHistoryLimit=policy.history_failed,
        jobTemplate={"spec": job},
    )


def restart_policy(group: Group) -> str:
    """Of its pods."""
    if not group.is_job:
        return "Always"
    # Indices have retries only with pods that are never restarted.
    has_indices = group.first.spec.job is not None or group.first.spec.replicas > 1
    return "Never" if has_indices or _runs_once(group) else "OnFailure"


def _runs_once(group: Group) -> bool:
    return any(each.spec.template.restart.condition is RestartCondition.NEVER for each in group.members)


def ending_job(group: Group, pod: Document) -> Document:
    first, retries = group.first, _retries(group)
    replicas = first.spec.replicas
    several = {"completionMode": "Indexed", "backoffLimitPerIndex": retries}
    limits = several if replicas > 1 else {"backoffLimit": retries}
    return first.names.manifest("batch/v1 Job", completions=replicas, parallelism=replicas, **limits, template=pod)


def _retries(group: Group) -> int:
    group.first.notes.add("restart", "it ends, so it is a Job there: delete it before you apply another version")
    if _runs_once(group):
        for each in group.members:
            again = each.spec.template.restart.condition is not RestartCondition.NEVER
            each.notes.add_if(again, "restart", "is not tried again, since another member of its pod must not be")
        return 0
    attempts = [each.spec.template.restart.attempts_max for each in group.members]
    return max(attempts) if all(attempts) else UNLIMITED


def cron_of(schedule: str, notes: Notes) -> str:
    written = schedule.split()
    if len(written) == 1:
        return written[0].lower()
    notes.add_if(len(written) > _CRON_FIELDS, SCHEDULE_KEY, "seconds can't be said: it runs at the minute")
    *rest, day, month, weekday = written[-_CRON_FIELDS:]
    if "L" in day.upper() or "L" in weekday.upper() or "#" in weekday:
        notes.add(
            SCHEDULE_KEY,
            "L and # are unknown there, so it is refused: write days, and let the program look at the date",
        )
        return " ".join([*rest, day, month, weekday])
    meets_both = day.startswith("*") or weekday.startswith("*")
    differs = meets_both is not (_is_any(day) or _is_any(weekday))
    message = f"days have to match both {day!r} and {weekday!r} here, and one of them there"
    notes.add_if(differs, SCHEDULE_KEY, message)
    return " ".join([*rest, day, month, ",".join(_weekdays(term) for term in weekday.split(","))])


def _is_any(field: str) -> bool:
    """As it is understood there."""
    return any(term in ("*", "*/1") for term in field.split(","))


def _weekdays(term: str) -> str:
    """The term, or its days one by one where it has a 7."""
    span, _, step = term.partition("/")
    if span == "*":
        return term
    first, _, last = span.partition("-")
    start = _number(first)
    end = _number(last) if last else _SUNDAY_ALSO if step else start
    days = range(start, end + 1, int(step or 1))
    if _SUNDAY_ALSO not in days and not (last and end == _SUNDAY_ALSO):
        return term
    return ",".join(str(day) for day in sorted({day % _SUNDAY_ALSO for day in days}))


def _number(day: str) -> int:
    return _WEEKDAYS.index(day.upper()) if day.upper() in _WEEKDAYS else int(day)
