"""Export jobs, and services that run to completion, as Kubernetes Jobs and CronJobs.

Tasks are independent, as in swarmlet, so multiple tasks become an Indexed Job with per-index retries. For a service, a
failed index does not stop the others. For a job, a failed completion fails the whole Job. If any member of a pod must
not be retried, no member is.

Kubernetes parses schedules with robfig/cron's `ParseStandard`: no seconds, Sunday is 0 and never 7, macros are lower
case, and `L` and `#` are unsupported. If both day fields are restricted and one starts with `*` (`*/2`), swarmlet
requires both to match, like Debian's cron, whereas Kubernetes accepts either.
"""

import json

from swarmlet.features.kubernetes.core.document import BREAKS, Document, ExportNotes, ceil_seconds, omit_empty
from swarmlet.features.kubernetes.core.pod_groups import PodGroup, PodMember
from swarmlet.model.host_names import short_hash
from swarmlet.model.service.job import ConcurrencyPolicy, JobPolicy
from swarmlet.model.spec import RestartCondition, ServiceMode

KUBERNETES_BACKOFF_S = 10.0
"""Kubernetes' fixed retry backoff, which doubles with each failure up to six minutes."""
UNLIMITED_RETRIES = 2**31 - 1
"""The largest `backoffLimit` that Kubernetes accepts. If omitted, the limit would be 6."""
SCHEDULE_KEY = "x-swarmlet.job.schedule"
_JOB_KEY = "x-swarmlet.job"
_CONCURRENCY = {
    ConcurrencyPolicy.ALLOW: "Allow",
    ConcurrencyPolicy.FORBID: "Forbid",
    ConcurrencyPolicy.REPLACE: "Replace",
}
_CRON_FIELDS = 5
_SUNDAY_AS_SEVEN = 7
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


def build_job_manifest(member: PodMember, policy: JobPolicy, pod: Document) -> Document:
    """Build the Job manifest for a job, or the CronJob manifest if it has a schedule."""
    spec = member.spec
    names = member.names
    notes = member.notes
    is_global = spec.mode is ServiceMode.GLOBAL
    notes.add_if(
        is_global, "deploy.mode", "a global job has no Kubernetes equivalent: it runs once, on any node", BREAKS
    )
    notes.add_if(spec.template.ports or spec.ingress, "ports", "a Job is not reachable: it has no Service", BREAKS)
    notes.add_if(
        policy.backoff_s != KUBERNETES_BACKOFF_S,
        f"{_JOB_KEY}.backoff",
        "is 10 s in Kubernetes, doubled with each failure",
    )
    slot_message = "SWARMLET_SLOT is JOB_COMPLETION_INDEX in Kubernetes, which starts at 0"
    notes.add_if(policy.completions > 1, "deploy.replicas", slot_message)

    completions = 1 if is_global else policy.completions
    job = omit_empty(
        completionMode="Indexed",
        completions=completions,
        parallelism=policy.max_parallel_tasks(completions),
        backoffLimitPerIndex=policy.retries,
        maxFailedIndexes=0,  # the whole Job fails as soon as one index has used up its retries
        activeDeadlineSeconds=ceil_seconds(policy.deadline_s) or None,
        template=pod,
    )
    if not policy.schedule:
        return _build_job(member, _JOB_KEY, job)
    return names.build_manifest(
        "batch/v1 CronJob",
        schedule=convert_cron_schedule(policy.schedule, notes),
        timeZone="Etc/UTC" if policy.time_zone == "UTC" else policy.time_zone,
        concurrencyPolicy=_CONCURRENCY[policy.concurrency],
        successfulJobsHistoryLimit=policy.history,
        failedJobsHistoryLimit=policy.history,
        jobTemplate={"spec": job},
    )


def pod_restart_policy(group: PodGroup) -> str:
    """Return the Kubernetes `restartPolicy` for a pod."""
    if not group.is_job:
        return "Always"
    # Per-index retries require pods that are never restarted.
    has_indices = group.primary_member.spec.job is not None or group.primary_member.spec.replicas > 1
    return "Never" if has_indices or _forbids_retries(group) else "OnFailure"


def _forbids_retries(group: PodGroup) -> bool:
    """Return whether any container of the pod has `restart: no`."""
    return any(member.spec.template.restart.condition is RestartCondition.NEVER for member in group.members)


def build_run_to_completion_job(group: PodGroup, pod: Document) -> Document:
    """Build a Job manifest for services that run to completion without being declared as jobs."""
    primary = group.primary_member
    retries = _choose_retry_limit(group)
    replicas = primary.spec.replicas
    job: Document = {"completions": replicas, "parallelism": replicas}
    if replicas > 1:
        job["completionMode"] = "Indexed"
        job["backoffLimitPerIndex"] = retries
    else:
        job["backoffLimit"] = retries
    job["template"] = pod
    return _build_job(primary, "restart", job)


def _build_job(member: PodMember, key: str, job: Document) -> Document:
    """Build a Job whose name depends on its content, because Kubernetes refuses changes to a Job.

    `key` is the Compose key under which the user is warned about that.
    """
    member.notes.add(key, "each version is a new Job that runs when it is applied, even if it has run in swarmlet")
    name = member.names.name_with_suffix(short_hash(json.dumps(job, sort_keys=True)))
    return member.names.build_manifest("batch/v1 Job", name, **job)


def _choose_retry_limit(group: PodGroup) -> int:
    """Return the Job's retry limit: 0 if any container must not be retried, else the containers' highest limit."""
    if _forbids_retries(group):
        for member in group.members:
            is_retried = member.spec.template.restart.condition is not RestartCondition.NEVER
            member.notes.add_if(is_retried, "restart", "is not retried, since another member of its pod must not be")
        return 0
    attempts = [member.spec.template.restart.attempts_max for member in group.members]
    is_unlimited = 0 in attempts  # an `attempts_max` of 0 sets no limit
    return UNLIMITED_RETRIES if is_unlimited else max(attempts)


def convert_cron_schedule(schedule: str, notes: ExportNotes) -> str:
    """Convert a cron schedule to Kubernetes' dialect, adding notes where the meaning changes."""
    fields = schedule.split()
    if len(fields) == 1:  # a macro such as @daily
        return fields[0].lower()
    notes.add_if(
        len(fields) > _CRON_FIELDS, SCHEDULE_KEY, "seconds are not supported: it runs at the start of the minute"
    )
    *minute_and_hour, day, month, weekday = fields[-_CRON_FIELDS:]
    if "L" in day.upper() or "L" in weekday.upper() or "#" in weekday:
        notes.add(
            SCHEDULE_KEY,
            "Kubernetes rejects L and #: list the days, and let the program check the date",
            BREAKS,
        )
        return " ".join([*minute_and_hour, day, month, weekday])

    # The two differ in when a date must match both the day of the month and the weekday, rather than either.
    swarmlet_requires_both = day.startswith("*") or weekday.startswith("*")
    kubernetes_requires_both = _is_wildcard(day) or _is_wildcard(weekday)
    message = f"days must match both {day!r} and {weekday!r} in swarmlet, but only one of them in Kubernetes"
    notes.add_if(swarmlet_requires_both != kubernetes_requires_both, SCHEDULE_KEY, message)
    converted_weekday = ",".join(map(_convert_weekday_term, weekday.split(",")))
    return " ".join([*minute_and_hour, day, month, converted_weekday])


def _is_wildcard(field: str) -> bool:
    """Return whether Kubernetes treats a cron field as unrestricted."""
    return any(term in ("*", "*/1") for term in field.split(","))


def _convert_weekday_term(term: str) -> str:
    """Convert one term of the weekday field, such as `5-7`, since Kubernetes accepts only 0 for Sunday, not 7.

    A term that uses 7 becomes a list of days (`0,5,6`). Any other term is returned unchanged.
    """
    span, _, step = term.partition("/")
    if span == "*":
        return term
    first, _, last = span.partition("-")
    start = _parse_weekday(first)
    if last:
        end = _parse_weekday(last)
    elif step:
        end = _SUNDAY_AS_SEVEN  # a term such as `1/2` runs to the end of the week
    else:
        end = start

    days = range(start, end + 1, int(step or 1))
    # Kubernetes rejects a range that is written with 7 even if its step skips that day, as in `2-7/2`.
    is_seven_written_as_end = bool(last) and end == _SUNDAY_AS_SEVEN
    uses_seven = _SUNDAY_AS_SEVEN in days or is_seven_written_as_end
    if not uses_seven:
        return term
    days_from_zero = {day % _SUNDAY_AS_SEVEN for day in days}
    return ",".join(map(str, sorted(days_from_zero)))


def _parse_weekday(day: str) -> int:
    return _WEEKDAYS.index(day.upper()) if day.upper() in _WEEKDAYS else int(day)
