"""`swarmlet job …`: declared jobs and their runs: begin one, follow it, read its logs, cancel it."""

import secrets
import time
from typing import Annotated

import typer

from swarmlet.api.schema import Listing
from swarmlet.api.schema.services import JobDetailView, JobView, RunDetailView, RunReply, RunRequest, RunView
from swarmlet.cli.client import ApiClient, DryRunOption, path_to
from swarmlet.cli.commands.logs import LogOptions, follow_tasks, printer, read_back
from swarmlet.cli.output import Failed, ProgressLines, age, counted, report, show_table, told_programs
from swarmlet.cli.waiting import polls

job_app = typer.Typer(no_args_is_help=True, help="Jobs: run one now, see what became of its runs, read their logs.")

JobArgument = Annotated[str, typer.Argument(metavar="STACK.JOB")]
RunArgument = Annotated[str, typer.Argument(metavar="RUN|STACK.JOB", help="A run's id, or a job: its latest run.")]


@job_app.command("run")
def run_job(
    job: JobArgument,
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Until it is over; exit status 1 unless it has succeeded.")
    ] = False,
    timeout: Annotated[float | None, typer.Option("--timeout", help="Seconds to wait; the run goes on.")] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Run a declared job now, once, beside its schedule if it has one."""
    client = ApiClient.from_environment()
    request = RunRequest(token=secrets.token_hex(16))
    reply = client.request("POST", path_to("jobs", job, "runs"), RunReply, request)
    if not wait:
        report(reply, f"{job}: run {reply.run} begins")
        return
    run = _wait_over(client, reply, timeout, ProgressLines())
    if run.state != "succeeded":
        told_programs(run)
        verb = "was" if run.state == "cancelled" else "has"
        raise Failed("RunFailed", f"{_name(run)} {verb} {run.state}: {run.reason}")
    report(run, f"{_name(run)} has succeeded after {_lasted(run)}")


@job_app.command("list")
def list_jobs(stack: Annotated[str | None, typer.Argument(help="Only this stack's.")] = None) -> None:
    """The declared jobs, when each is due, and what became of its latest run."""
    listing = ApiClient.from_environment().get("/v1/jobs", Listing[JobView], stack=stack)
    show_table(
        listing.items,
        "job=id mode schedule next last state done missed skipped problem",
        schedule=lambda job: f"{job.schedule} {job.time_zone}" if job.schedule else "-",
        next=lambda job: _at(job.next_at),
        last=lambda job: job.last.id if job.last else "-",
        state=lambda job: job.last.state if job.last else "-",
        done=lambda job: _done(job.last) if job.last else "-",
        missed=lambda job: job.missed or "",
        skipped=lambda job: job.skipped or "",
        problem=lambda job: job.problem or (job.last.reason if job.last else ""),
    )


@job_app.command()
def show(
    target: Annotated[str, typer.Argument(metavar="STACK.JOB|RUN", help="A job with its runs, or a run by its id.")],
) -> None:
    """A job with its runs, or a run with its tasks."""
    client = ApiClient.from_environment()
    if "." not in target:
        _show_run(client.get(path_to("runs", target), RunDetailView))
        return
    job = client.get(path_to("jobs", target), JobDetailView)
    if told_programs(job):
        return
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
    show_table(
        job.runs,
        "run=id number state done failed lost cause begun lasted reason",
        done=_done,
        failed=lambda run: run.failed or "",
        lost=lambda run: run.lost or "",
        begun=lambda run: _at(run.created_at),
        lasted=_lasted,
    )


@job_app.command()
def logs(
    target: RunArgument,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on with what comes.")] = False,
    tail: Annotated[int | None, typer.Option("--tail", "-n", min=0, help="Only the last lines of each task.")] = None,
) -> None:
    """Print the logs of a run's tasks, also long after its end: as long as the run is kept."""
    client = ApiClient.from_environment()
    run = client.get(path_to("runs", _run_id(client, target)), RunDetailView)
    if not run.tasks:
        why = "no task of it was started" if not run.started_at else "its tasks are forgotten by now"
        raise Failed("NothingKept", f"{_name(run)} has no logs: {why}")
    say = printer(timestamps=False, names={task.id: f"{task.slot}.{task.id}" for task in run.tasks})
    wanted = LogOptions(follow, tail)
    follow_tasks(client, run.tasks, wanted, say) if follow else read_back(client, run.tasks, wanted, say)


@job_app.command()
def cancel(target: RunArgument) -> None:
    """End a run now: its tasks are stopped, within their grace period."""
    client = ApiClient.from_environment()
    run = _run_id(client, target)
    reply = client.write("POST", path_to("runs", run, "cancel"), shown_by=f"swarmlet job show {run}")
    report(reply, f"run {run}: cancelled")


def _run_id(client: ApiClient, target: str) -> str:
    if "." not in target:
        return target
    job = client.get(path_to("jobs", target), JobView)
    if job.last is None:
        raise Failed("NoRunYet", f"{target} has not run yet: 'swarmlet job run {target}' does it now")
    return job.last.id


def _wait_over(client: ApiClient, reply: RunReply, timeout_s: float | None, progress: ProgressLines) -> RunDetailView:
    """Until it is over, as the peer that answers knows it; each change is printed."""
    for run in polls(lambda: client.latest(path_to("runs", reply.run), RunDetailView), timeout_s, progress):
        progress.say(_line(run))
        if run.ended_at is not None:
            return run
    raise Failed("NotOver", f"{_name(run)} is not over after {progress.passed_s:.0f} s: {_line(run)}")


def _name(run: RunView) -> str:
    return f"{run.job}: run {run.number} ({run.id})"


def _show_run(run: RunDetailView) -> None:
    if told_programs(run):
        return
    print(
        f"run       {run.id}, number {run.number} of {run.job}, because of a {run.cause}, begun {_at(run.created_at)}"
    )
    print(f"state     {_line(run)}")
    show_table(
        run.tasks,
        "task=id completion=slot node phase exit begun message",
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
