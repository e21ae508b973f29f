"""`swarmlet job`: list jobs, and start, follow and cancel their runs."""

import secrets
import time
from typing import Annotated

import typer

from swarmlet.api.queries import StackQuery
from swarmlet.api.schema.services import JobRunDetailView, JobRunReply, JobRunRequest, JobRunView, JobView
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    format_count,
    format_time,
    is_machine_readable,
    print_if_machine_readable,
    print_result,
    print_text,
)
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.logs.endpoints import LogStreamQuery
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target
from swarmlet.features.projects.commands.names import resolve_service
from swarmlet.features.stacks.commands.log_streams.printing import LogPrinter
from swarmlet.features.stacks.commands.log_streams.reading import have_tasks_ended, join_names, print_logs
from swarmlet.features.stacks.endpoints import CANCEL_JOB_RUN, GET_JOB, GET_JOB_RUN, LIST_JOBS, RUN_JOB
from swarmlet.model.quantities import format_duration

app = typer.Typer(name="job", no_args_is_help=True, help="Manage one-off and scheduled jobs.")
JobArgument = Annotated[
    str,
    typer.Argument(
        metavar="STACK.JOB", callback=resolve_service, help="The job.", autocompletion=complete_names(LIST_JOBS)
    ),
]
RunArgument = Annotated[
    str,
    typer.Argument(
        metavar="RUN|STACK.JOB",
        callback=resolve_service,
        help="A run ID, or a job for its latest run.",
        autocompletion=complete_names(LIST_JOBS),
    ),
]


@app.command("ls")
@listing_command
def list_jobs(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
) -> None:
    """List jobs with their schedule and latest run."""
    client = connect()
    stack = choose_listed_target(client, stack, all_stacks)
    show_table(
        client.call(LIST_JOBS, query=StackQuery(stack=stack)),
        "job=id mode schedule next=next_at last state done missed skipped problem | active image",
        empty="no jobs: add 'deploy: {mode: replicated-job}' to a service",
        schedule=lambda job: f"{job.schedule} {job.time_zone}" if job.schedule else "-",
        next=lambda job: format_time(job.next_at, "second"),
        last=lambda job: job.last.id if job.last else "-",
        state=_format_job_state,
        done=lambda job: _format_completions(job.last) if job.last else "-",
        missed=lambda job: job.missed or "",
        skipped=lambda job: job.skipped or "",
        problem=lambda job: job.problem or (job.last.reason if job.last else ""),
    )


@app.command()
@listing_command
def inspect(
    target: Annotated[
        str,
        typer.Argument(
            metavar="STACK.JOB|RUN",
            callback=resolve_service,
            help="A job or a run ID.",
            autocompletion=complete_names(LIST_JOBS),
        ),
    ],
) -> None:
    """Show a job and its runs, or a run and its tasks."""
    client = connect()
    if "." not in target:
        # A job's name is STACK.JOB, and a run ID has no dot.
        _show_run(client.call(GET_JOB_RUN, target))
        return
    job = client.call(GET_JOB, target)
    if not is_machine_readable():
        _print_job_summary(job)
    show_table(
        job.runs,
        "run=id number state done failed lost cause started=created_at duration reason | revision",
        empty=f"it has not run yet: start it with 'swarmlet job run {job.id}'",
        whole=job,
        done=_format_completions,
        failed=lambda run: run.failed or "",
        lost=lambda run: run.lost or "",
        started=lambda run: format_time(run.created_at, "second"),
        duration=_format_run_duration,
    )


def _print_job_summary(job: JobView) -> None:
    print(f"job       {job.id}, {job.mode}, image {job.image}")
    print(f"run       {_format_job_settings(job)}")
    if job.schedule:
        print(
            f"schedule  {job.schedule} {job.time_zone}, concurrency {job.concurrency}, "
            f"next {format_time(job.next_at, 'second')}"
        )
    if job.missed:
        print(
            f"missed    {job.missed} runs could not be started on time, "
            f"most recently {format_time(job.missed_last, 'second')}"
        )
    if job.skipped:
        print(
            f"skipped   {job.skipped} runs while an earlier run was active, "
            f"most recently {format_time(job.skipped_last, 'second')}"
        )
    if job.problem:
        print_text(f"problem   {job.problem}")


@app.command("run")
def run_job(
    job: JobArgument,
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Wait for the run to finish. Exits with 1 unless it succeeds.")
    ] = False,
    timeout: Annotated[float | None, declare_timeout("How long to wait. The run continues afterwards.")] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Start a run of a job now, regardless of its schedule."""
    client = connect()
    idempotency_key = secrets.token_hex(16)  # so that a retried request starts no second run
    reply = client.call(RUN_JOB, job, body=JobRunRequest(token=idempotency_key))
    if not wait:
        print_result(reply, f"{job}: run {reply.run} started")
        return
    run = _wait_run_ended(client, reply, timeout, ProgressPrinter())
    if run.state != "succeeded":
        print_if_machine_readable(run)
        verb = "was" if run.state == "cancelled" else "has"
        raise ActionFailed("RunFailed", f"{_format_run_name(run)} {verb} {run.state}: {run.reason}")
    print_result(run, f"{_format_run_name(run)} has succeeded after {_format_run_duration(run)}")


@app.command()
def logs(
    target: RunArgument,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow new output.")] = False,
    tail: Annotated[
        int | None, typer.Option("--tail", "-n", min=0, help="Show only the last N lines of each replica.")
    ] = None,
) -> None:
    """Print the logs of a run. They are available for seven days, as long as the run is kept."""
    client = connect()
    run = client.call(GET_JOB_RUN, _resolve_run_id(client, target))
    if not run.tasks:
        why = "no task of it was started" if not run.started_at else "its tasks have been garbage-collected"
        raise ActionFailed("NoLogs", f"{_format_run_name(run)} has no logs: {why}")
    printer = LogPrinter(lambda source: f"{source.slot}.{source.task}@{source.node}")
    query = LogStreamQuery(only=join_names([task.id for task in run.tasks]), tail=tail, follow=follow)
    stack = run.tasks[0].service.partition(".")[0]
    print_logs(client, stack, query, printer, has_ended=lambda: have_tasks_ended(client, run.tasks))


@app.command()
def cancel(target: RunArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Cancel a run and stop its tasks gracefully. For a command of 'swarmlet run', pass its task's ID."""
    client = connect()
    run = _resolve_run_id(client, target)
    reply = destroy(client, Destruction(CANCEL_JOB_RUN, run), f"Cancel the run {run} and stop its tasks?", yes=yes)
    print_result(reply, f"run {run}: cancelled")


def _resolve_run_id(client: ApiClient, target: str) -> str:
    """Return the target if it is a run ID, or the ID of the latest run if it is a job (STACK.JOB)."""
    if "." not in target:
        return target
    job = client.call(GET_JOB, target)
    if job.last is None:
        raise ActionFailed("NoRunYet", f"{target} has not run yet: start it with 'swarmlet job run {target}'")
    return job.last.id


def _wait_run_ended(
    client: ApiClient, reply: JobRunReply, timeout_s: float | None, progress: ProgressPrinter
) -> JobRunDetailView:
    """Wait until a job run has ended, printing each change of its state."""
    for run in poll_until_timeout(lambda: client.latest.call(GET_JOB_RUN, reply.run), timeout_s, progress):
        progress.update(_format_run_status(run))
        if run.ended_at is not None:
            return run
    raise ActionFailed(
        "NotOver",
        f"{_format_run_name(run)} has not finished after {progress.elapsed_s:.0f} s: {_format_run_status(run)}",
    )


def _format_run_name(run: JobRunView) -> str:
    return f"{run.job}: run {run.number} ({run.id})"


def _show_run(run: JobRunDetailView) -> None:
    if not is_machine_readable():
        origin = f"triggered by a {run.cause}, started {format_time(run.created_at, 'second')}"
        print(f"run       {run.id}, number {run.number} of {run.job}, {origin}")
        print_text(f"state     {_format_run_status(run)}")
    show_table(
        run.tasks,
        "task=id completion=slot node phase exit=exit_code started=created_at message | image",
        whole=run,
        exit=lambda task: "" if task.exit_code is None else task.exit_code,
        started=lambda task: format_age(task.created_at),
    )


def _format_run_status(run: JobRunView) -> str:
    parts = [f"{run.state}, {_format_completions(run)} done"]
    for count, outcome in ((run.running, "running"), (run.failed, "failed"), (run.lost, "lost")):
        if count:
            parts.append(f"{count} {outcome}")
    return ", ".join(parts) + (f": {run.reason}" if run.reason else "")


def _format_job_settings(job: JobView) -> str:
    parts = ["once on every node" if job.completions is None else format_count(job.completions, "completion")]
    parts.append(f"{job.parallelism} at once" if job.parallelism else "all at once")
    parts.append("1 retry each" if job.retries == 1 else f"{job.retries} retries each")
    if job.deadline_s:
        parts.append(f"deadline after {job.deadline_s:g} s")
    return ", ".join(parts)


def _format_job_state(job: JobView) -> str:
    """Return the state of the job's last run, unless that would hide that no later one has started."""
    if job.is_stopped:
        return "stopped"
    if job.status in ("blocked", "missed"):
        return job.status
    return job.last.state if job.last else "-"


def _format_completions(run: JobRunView) -> str:
    return f"{run.succeeded}/{run.completions}"


def _format_run_duration(run: JobRunView) -> str:
    if run.started_at is None:
        return "-"
    return format_duration((run.ended_at or time.time()) - run.started_at)
