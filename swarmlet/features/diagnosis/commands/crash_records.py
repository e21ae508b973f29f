"""Fetch and format the records that nodes keep of ended tasks, for `task crashes` and `logs --previous`."""

import shlex
import sys
import time
from collections.abc import Iterator

from swarmlet.cli.output import format_count, format_time
from swarmlet.cli.targets import REPLICA_NAME, TASK_ID
from swarmlet.client import ApiClient
from swarmlet.errors import escape_unprintable
from swarmlet.features.diagnosis.endpoints import LIST_CRASHES, CrashesQuery
from swarmlet.features.diagnosis.schema.crashes import TaskSnapshotView
from swarmlet.model.evidence import TaskSnapshot, TerminationCause
from swarmlet.model.quantities import format_duration, format_size

DEFAULT_RECORD_LIMIT = 50
RECORDS_MAX = 500
EXIT_CAUSE_TEXTS = {
    TerminationCause.EXIT: "the program itself",
    TerminationCause.OUT_OF_MEMORY: "the kernel's OOM killer",
    TerminationCause.HEALTH_CHECK: "the agent, because its health check failed",
    TerminationCause.STOP: "the agent, because the task was no longer needed",
    TerminationCause.LEASE: "the agent, because its lease expired",
    TerminationCause.SIGNAL: "a signal from inside the container or from the host",
    TerminationCause.NOT_STARTED: "nothing: it never started",
    TerminationCause.UNKNOWN: "unknown",
}


def fetch_crash_records(
    client: ApiClient, target: str | None, include_normal_exits: bool, limit: int = RECORDS_MAX
) -> list[TaskSnapshotView]:
    """Fetch the exit records of a task, replica, service or stack, newest first.

    Unavailable records are reported on standard error.
    """
    # A target without a dot is a task id or a stack. With a dot, it is STACK.SERVICE or STACK.SERVICE.REPLICA.
    if target is None or "." not in target:
        task = target if TASK_ID.fullmatch(target or "") else None
        page = client.call(
            LIST_CRASHES,
            query=CrashesQuery(stack=None if task else target, task=task, all=include_normal_exits, limit=limit),
        )
    else:
        page = client.call(LIST_CRASHES, query=CrashesQuery(service=target, all=include_normal_exits, limit=limit))
        # The API cannot filter by replica, so fetch the service's records and filter them here.
        # A target that matched no service is tried as a replica's name.
        if not page.items and (replica := REPLICA_NAME.fullmatch(target)):
            page = client.call(
                LIST_CRASHES,
                query=CrashesQuery(service=replica["service"], all=include_normal_exits, limit=RECORDS_MAX),
            )
            page.items = [record for record in page.items if str(record.slot) == replica["number"]][:limit]
    for missing in page.missing:
        print(f"swarmlet: not shown: {escape_unprintable(missing)}", file=sys.stderr)
    return page.items


def format_crash_record(view: TaskSnapshotView) -> Iterator[str]:
    """Format a task's crash record or live snapshot as detailed lines of text."""
    record = view.record
    when = format_time(record.at, "second")
    yield escape_unprintable(
        f"task {view.task} ({view.service}.{view.slot}, revision {view.revision}) on {view.node}, {when}"
    )

    fields = [*_lifecycle_fields(record), *_usage_fields(record), *_environment_fields(record)]
    for gap in record.missing:
        fields.append(("unknown", gap))
    for title, text in fields:
        for number, line in enumerate(text.splitlines()):
            # Only the first line of a field shows its title.
            yield f"  {'' if number else title:<12}{line}"
    if record.lines:
        yield "  last lines"
    for log_line in record.lines:
        time_of_day = time.strftime("%H:%M:%S", time.localtime(log_line.at))
        yield f"    {time_of_day} {log_line.stream.removeprefix('std')}  {log_line.text}"


def format_run_time(record: TaskSnapshot) -> str:
    """Format how long the task had been running when the record was taken."""
    return "-" if record.started_at is None else format_duration(record.at - record.started_at)


def _lifecycle_fields(record: TaskSnapshot) -> Iterator[tuple[str, str]]:
    """Yield (title, text) pairs about how the task ran and ended, and about its probes."""
    if (end := record.end) is not None:
        yield "exit", end.reason + ("; it ignored its stop signal and was killed" if end.ignored_stop_signal else "")
        yield "ended by", EXIT_CAUSE_TEXTS[end.by]
    if record.started_at is not None:
        ready = "became ready" if record.was_ready else "never reported ready"
        yield "run", f"{format_run_time(record)}, {ready}, after {format_count(record.restarts, 'restart')}"
    yield "image", " ".join(filter(None, (record.image, record.image_id, record.image_digest)))
    yield "command", shlex.join(record.command)
    yield "listens on", ", ".join(record.listening_ports)
    for probe in record.probes:
        summary = f"{probe.verdict} {format_count(probe.count, 'time')}"
        if probe.message:
            summary += f": {probe.message}"
        quoted = "".join(f"\n> {line}" for line in probe.output.splitlines())
        yield "readiness" if probe.is_readiness else "health", summary + quoted


def _usage_fields(record: TaskSnapshot) -> Iterator[tuple[str, str]]:
    """Yield (title, text) pairs about the task's memory, processes, open files and CPU."""
    usage = record.gauges
    sizes = {"used": usage.memory_bytes, "peak": usage.memory_peak_bytes, "limit": usage.memory_limit_bytes}
    # Counters of zero become None, which `_format_metrics` leaves out.
    events = {f"{name} events": count or None for name, count in usage.memory_events.items()}
    yield "memory", _format_metrics(**{name: format_size(size) for name, size in sizes.items() if size}, **events)
    refused = usage.forks_refused or None
    yield (
        "processes",
        _format_metrics(used=usage.pids, peak=usage.pids_peak, limit=usage.pids_limit, refused=refused),
    )
    yield "open files", _format_metrics(used=usage.open_files, limit=usage.open_files_limit)
    if usage.cpu_periods_throttled:
        yield "CPU", f"throttled in {usage.cpu_periods_throttled} of {usage.cpu_periods} periods"


def _environment_fields(record: TaskSnapshot) -> Iterator[tuple[str, str]]:
    """Yield (title, text) pairs about the task's node, disks, dependencies and network calls."""
    yield (
        "pressure",
        _format_metrics(**{name: f"{percent:.0f} %" for name, percent in record.pressure if percent is not None}),
    )
    for disk in record.disks:
        notes = (", read-only" if disk.read_only else "") + (", no free inodes" if disk.free_inodes == 0 else "")
        free = f"{format_size(disk.free_bytes)} of {format_size(disk.size_bytes)} free"
        yield "disk", f"{disk.path or 'of the agent'}: {free}{notes}"
    for dependency in record.dependencies:
        if dependency.completed:
            state = f"{dependency.completed} completed"
        else:
            state = f"{dependency.ready} of {dependency.desired} ready"
        yield "depends on", f"{dependency.service}: {state}"
    for lookup in record.lookups:
        # The outcome is shown only without answers, and NOERROR then means that the name has no record of that type.
        outcome = "no record" if lookup.outcome == "NOERROR" else lookup.outcome
        yield "DNS lookup", f"{lookup.name} ({lookup.type}): {', '.join(lookup.answers) or outcome}"
    for call in record.refused:
        yield (
            "refused",
            f"{format_count(call.count, 'connection')} to {call.to}:{call.port}: {call.reason.replace('_', ' ')}",
        )


def _format_metrics(**named: object) -> str:
    """Format the metrics as "name value, name value", leaving out those that are None."""
    return ", ".join(f"{name} {value}" for name, value in named.items() if value is not None)
