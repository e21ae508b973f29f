"""`swarmlet job`: list jobs, and start, follow and cancel their runs."""

import time
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.schema.services import JobView, RunDetailView, RunReply, RunView
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.log_streams.following import follow_tasks
from swarmlet.cli.log_streams.printing import printer
from swarmlet.cli.log_streams.reading import LogOptions, read_back
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import ProgressLines, age, counted, is_for_programs, report, told_programs
from swarmlet.cli.waiting import polls
from swarmlet.errors import Failed

app = typer.Typer(name="job", no_args_is_help=True, help="Manage one-off and scheduled jobs.")
JobArgument = Annotated[str, typer.Argument(metavar="STACK.JOB", help="The job.", autocompletion=names_of("jobs"))]
RunArgument = Annotated[
    str,
    typer.Argument(
        metavar="RUN|STACK.JOB", help="A run ID, or a job for its latest run.", autocompletion=names_of("jobs")
    ),
]


@app.command("ls")
@listing
def list_jobs(
    stack: Annotated[
        str | None, typer.Argument(help="Show only this stack.", autocompletion=names_of("stacks"))
    ] = None,
) -> None:
    """List jobs with their schedule and latest run."""
    show_table(
        connect().jobs.list(stack),
        "job=id mode schedule next=next_at last state done missed skipped problem | active image",
        empty="no job is declared: give a service 'deploy: {mode: replicated-job}'",
        schedule=lambda job: f"{job.schedule} {job.time_zone}" if job.schedule else "-",
        next=lambda job: _at(job.next_at),
        last=lambda job: job.last.id if job.last else "-",
        state=lambda job: job.last.state if job.last else "-",
        done=lambda job: _done(job.last) if job.last else "-",
        missed=lambda job: job.missed or "",
        skipped=lambda job: job.skipped or "",
        problem=lambda job: job.problem or (job.last.reason if job.last else ""),
    )


@app.command()
@listing
def inspect(
    target: Annotated[
        str,
        typer.Argument(metavar="STACK.JOB|RUN", help="A job or a run ID.", autocompletion=names_of("jobs")),
    ],
) -> None:
    """Show a job and its runs, or a run and its tasks."""
    client = connect()
    if "." not in target:
        _show_run(client.jobs.get_run(target))
        return
    job = client.jobs.get(target)
    if not is_for_programs():
        _describe(job)
    show_table(
        job.runs,
        "run=id number state done failed lost cause begun=created_at lasted reason | revision",
        empty=f"it has not run yet: 'swarmlet job run {job.id}' does it now",
        whole=job,
        done=_done,
        failed=lambda run: run.failed or "",
        lost=lambda run: run.lost or "",
        begun=lambda run: _at(run.created_at),
        lasted=_lasted,
    )


def _describe(job: JobView) -> None:
    print(f"job       {job.id}, {job.mode}, image {job.image}")
    print(f"run       {_rules(job)}")
    if job.schedule:
        print(f"schedule  {job.schedule} {job.time_zone}, {job.concurrency} others meanwhile, next {_at(job.next_at)}")
    if job.missed:
        print(f"missed    {job.missed} times nobody was there to begin it, the last time {_at(job.missed_last)}")
    if job.skipped:
        print(f"skipped   {job.skipped} times an earlier run was in the way, the last time {_at(job.skipped_last)}")
    if job.problem:
        print(f"problem   {job.problem}")


@app.command("run")
def run_job(
    job: JobArgument,
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Wait for the run to finish. Exits with 1 unless it succeeds.")
    ] = False,
    timeout: Annotated[
        float | None, typer.Option("--timeout", help="Seconds to wait. The run continues afterwards.")
    ] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Start a run of a job now, regardless of its schedule."""
    client = connect()
    reply = client.jobs.run(job)
    if not wait:
        report(reply, f"{job}: run {reply.run} begins")
        return
    run = _wait_over(client, reply, timeout, ProgressLines())
    if run.state != "succeeded":
        told_programs(run)
        verb = "was" if run.state == "cancelled" else "has"
        raise Failed("RunFailed", f"{_name(run)} {verb} {run.state}: {run.reason}")
    report(run, f"{_name(run)} has succeeded after {_lasted(run)}")


@app.command()
def logs(
    target: RunArgument,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow new output.")] = False,
    tail: Annotated[
        int | None, typer.Option("--tail", "-n", min=0, help="Show only the last N lines of each task.")
    ] = None,
) -> None:
    """Print the logs of a run. They are available as long as the run is kept."""
    client = connect()
    run = client.jobs.get_run(_run_id(client, target))
    if not run.tasks:
        why = "no task of it was started" if not run.started_at else "its tasks are forgotten by now"
        raise Failed("NothingKept", f"{_name(run)} has no logs: {why}")
    say = printer(timestamps=False, names={task.id: f"{task.slot}.{task.id}" for task in run.tasks})
    wanted = LogOptions(follow, tail)
    follow_tasks(client, run.tasks, wanted, say) if follow else read_back(client, run.tasks, wanted, say)


@app.command()
def cancel(target: RunArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Cancel a run and stop its tasks gracefully."""
    client = connect()
    run = _run_id(client, target)
    confirm(f"Cancel the run {run} and stop its tasks?", yes)
    reply = client.jobs.cancel(run)
    report(reply, f"run {run}: cancelled")


def _run_id(client: ApiClient, target: str) -> str:
    if "." not in target:
        return target
    job = client.jobs.get(target)
    if job.last is None:
        raise Failed("NoRunYet", f"{target} has not run yet: 'swarmlet job run {target}' does it now")
    return job.last.id


def _wait_over(client: ApiClient, reply: RunReply, timeout_s: float | None, progress: ProgressLines) -> RunDetailView:
    """Wait until a job run has ended, printing each change of its state."""
    for run in polls(lambda: client.latest.jobs.get_run(reply.run), timeout_s, progress):
        progress.say(_line(run))
        if run.ended_at is not None:
            return run
    raise Failed("NotOver", f"{_name(run)} is not over after {progress.passed_s:.0f} s: {_line(run)}")


def _name(run: RunView) -> str:
    return f"{run.job}: run {run.number} ({run.id})"


def _show_run(run: RunDetailView) -> None:
    if not is_for_programs():
        begun = f"because of a {run.cause}, begun {_at(run.created_at)}"
        print(f"run       {run.id}, number {run.number} of {run.job}, {begun}")
        print(f"state     {_line(run)}")
    show_table(
        run.tasks,
        "task=id completion=slot node phase exit=exit_code begun=created_at message | image",
        whole=run,
        exit=lambda task: "" if task.exit_code is None else task.exit_code,
        begun=lambda task: age(task.created_at),
    )


def _line(run: RunView) -> str:
    parts = [f"{run.state}, {_done(run)} done"]
    counts = ((run.running, "running"), (run.failed, "failed"), (run.lost, "lost"))
    parts += [f"{count} {what}" for count, what in counts if count]
    return ", ".join(parts) + (f": {run.reason}" if run.reason else "")


def _rules(job: JobView) -> str:
    parts = ["once on every node" if job.completions is None else counted(job.completions, "completion")]
    parts.append(f"{job.parallelism} at once" if job.parallelism else "all at once")
    parts.append("1 retry each" if job.retries == 1 else f"{job.retries} retries each")
    if job.deadline_s:
        parts.append(f"deadline after {job.deadline_s:g} s")
    return ", ".join(parts)


def _done(run: RunView) -> str:
    return f"{run.succeeded}/{run.completions}"


def _lasted(run: RunView) -> str:
    if run.started_at is None:
        return "-"
    return f"{(run.ended_at or time.time()) - run.started_at:.1f} s"


def _at(moment: float | None) -> str:
    return "-" if moment is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(moment))
