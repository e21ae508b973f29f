"""Services: how they are, scaling and restarting one, its rollouts and the revisions it has had; and their tasks.

What changes a service waits until it is so.
"""

import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Annotated

import typer

from swarmlet.api.schema import Listing, Request
from swarmlet.api.schema import services as schema
from swarmlet.cli.client import ApiClient, DryRunOption, path_to
from swarmlet.cli.output import ProgressLines, age, is_job, is_scheduled, megabytes, report, show_table, told_programs
from swarmlet.cli.waiting import TIMEOUT_S, AtCanaryStep, DetachOption, TimeoutOption, wait_converged, wait_scaled_down
from swarmlet.cli.words import service_names, stack_and_service_names, tasks_of, the_task

STOP_STATUSES = (128 + signal.SIGTERM, 128 + signal.SIGKILL)
TOP_EVERY_S = 2.0
CLEAR = "\x1b[H\x1b[2J"

rollout_app = typer.Typer(no_args_is_help=True, help="The present rollout of a service: look at it, and steer it.")

ServiceArgument = Annotated[
    str, typer.Argument(metavar="STACK.SERVICE", help="As `swarmlet services` shows it.", autocompletion=service_names)
]
TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        help="Only this stack's, or this service's.",
        autocompletion=stack_and_service_names,
    ),
]
NodeOption = Annotated[str | None, typer.Option(help="Only those on this node.")]
TASK_COLUMNS: dict[str, Callable[[schema.TaskView], object]] = {
    "service": lambda task: f"{task.service}.{task.slot}",
    "cpu": lambda task: "-" if task.cpus_used is None else f"{task.cpus_used:.2f}",
    "memory": lambda task: megabytes(task.memory_used_bytes),
}


def services(stack: Annotated[str | None, typer.Argument(help="Only this stack's.")] = None) -> None:
    """The declared services, and how far each is."""
    show_table(
        ApiClient.from_environment().get("/v1/services", Listing[schema.ServiceView], stack=stack).items,
        "service=id state ready mode image ports problem",
        state=_state_text,
        ready=lambda service: "" if is_scheduled(service) else f"{service.ready}/{service.wanted}",
        ports=lambda service: " ".join(map(str, service.ports)),
        problem=lambda service: "; ".join(
            [service.problem, *(f"{node}: {why}" for node, why in sorted(service.per_node.items()))]
        ),
    )


def networks() -> None:
    """Which services find each other, at which addresses, and by which names."""
    show_table(
        ApiClient.from_environment().get("/v1/networks", Listing[schema.NetworkMember]).items,
        "network service address names",
        address=lambda member: f"{member.address} {member.fixed_address}".strip() or "-",
        names=lambda member: " ".join(member.names),
    )


def _state_text(service: schema.ServiceView) -> str:
    """A job is not there to stay as it is: it has ended, or its time will come."""
    if is_job(service) and service.state == schema.ServiceState.CONVERGED:
        return "scheduled" if is_scheduled(service) else "done"
    if service.asleep and service.state == schema.ServiceState.CONVERGED:
        return "asleep"
    return service.state


def scale(
    service: ServiceArgument,
    replicas: Annotated[int, typer.Argument(min=0)],
    detach: DetachOption = False,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            help=f"Seconds to wait; else {TIMEOUT_S:g}, and for tasks to end as long as their grace periods allow.",
        ),
    ] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Set how many tasks a replicated service has, and wait until it has them. The next deploy sets it anew."""
    client, progress = ApiClient.from_environment(), ProgressLines()
    reply = client.write("PATCH", path_to("services", service), schema.ScaleRequest(replicas=replicas))
    if detach:
        report(reply, f"{service}: committed, {replicas} replicas")
        return
    poll = partial(client.latest, path_to("services", service), schema.ServiceView)
    view = wait_converged(poll, TIMEOUT_S if timeout is None else timeout, progress)
    wait_scaled_down(client, service, timeout, progress)
    report(view, f"{service}: {view.ready} of {replicas} replicas ready after {progress.passed_s:.1f} s")


def restart(
    service: ServiceArgument,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Replace all tasks of a service by new ones, as its `update_config` says, and wait until they are ready."""
    _change(service, "restart", None, "its tasks are being replaced", "restarted", None if detach else timeout)


def _change(
    service: str, what: str, request: Request | None, begun: str, done: str = "", timeout_s: float | None = None
) -> None:
    """Says that it is `done` once it is as declared; without a time-out at once that it has `begun`."""
    client = ApiClient.from_environment()
    shown_by = f"swarmlet {'history' if what == 'rollback' else 'rollout status'} {service}"
    reply = client.write("POST", path_to("services", service, what), request, shown_by=shown_by)
    if timeout_s is None:
        report(reply, f"{service}: {begun}")
        return
    progress = ProgressLines()
    view = wait_converged(partial(client.latest, path_to("services", service), schema.ServiceView), timeout_s, progress)
    if not done:
        # 'back to revision 3', of 'back to revision 3: asked for'.
        done = view.rollout.reason.partition(":")[0] if view.rollout is not None else "rolled back"
    report(view, f"{service}: {done}, {view.ready} of {view.wanted} ready after {progress.passed_s:.1f} s")


def history(
    target: Annotated[str, typer.Argument(metavar="STACK.SERVICE|STACK", help="A service, or all of a stack.")],
) -> None:
    """The revisions that a service has had, the youngest first. `swarmlet rollback` goes back to one."""
    kind = "services" if "." in target else "stacks"
    show_table(
        ApiClient.from_environment().get(path_to(kind, target, "history"), Listing[schema.RevisionView]).items,
        "service revision image outcome begun reason",
        revision=lambda item: f"{item.number}{' *' if item.current else ''}",
        begun=lambda item: age(item.begun_at),
    )


def rollback(
    service: ServiceArgument,
    to: Annotated[
        int | None, typer.Option("--to", min=1, help="The revision's number; else the last healthy one before.")
    ] = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Make a service what it was as an earlier revision, all of it, and wait until it is."""
    _change(service, "rollback", schema.RollbackRequest(to=to), "goes back", timeout_s=None if detach else timeout)


@rollout_app.command()
def status(service: ServiceArgument) -> None:
    """How far a service's rollout is, and what it waits for."""
    view = ApiClient.from_environment().get(path_to("services", service), schema.ServiceView)
    if told_programs(view):
        return
    print(f"service   {view.id}, {view.state}")
    print(f"tasks     {view.ready} of {view.wanted} ready, {view.outdated} of an earlier revision")
    rollout = view.rollout
    if rollout is None:
        print("rollout   not begun yet")
        return
    kind = "rollback" if rollout.rollback else "rollout"
    print(f"{kind:<9} of revision {rollout.number}, {rollout.state}, begun {age(rollout.begun_at)} ago")
    if rollout.canary_percent is not None:
        print(f"canary    {rollout.canary_percent} %" + (", waits to be resumed" if rollout.waits else ""))
    if rollout.reason:
        print(f"reason    {rollout.reason}")
    if view.problem:
        print(f"problem   {view.problem}")
    for node, why in sorted(view.per_node.items()):
        print(f"          {node}: {why}")


@rollout_app.command()
def pause(service: ServiceArgument) -> None:
    """Begin nothing new. What is in transition is brought to its end; nothing is judged meanwhile."""
    _change(service, "rollout", schema.RolloutRequest(action=schema.RolloutAction.PAUSE), "the rollout is paused")


@rollout_app.command()
def resume(service: ServiceArgument, detach: DetachOption = False, timeout: TimeoutOption = TIMEOUT_S) -> None:
    """Go on, with a paused rollout or from a canary step that waits, and wait for the end or for the next step."""
    request, progress = schema.RolloutRequest(action=schema.RolloutAction.RESUME), ProgressLines()
    try:
        _change(service, "rollout", request, "the rollout goes on", "rolled out", None if detach else timeout)
    except AtCanaryStep as reached:
        percent = reached.rollout.canary_percent
        report(reached.service, f"{service}: {percent} % are new after {progress.passed_s:.1f} s, and it waits again")


@rollout_app.command()
def abort(
    service: ServiceArgument,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Take the rollout back, and wait until the whole service is the last healthy revision again."""
    request = schema.RolloutRequest(action=schema.RolloutAction.ABORT)
    _change(service, "rollout", request, "the rollout is taken back", "taken back", None if detach else timeout)


def tasks(
    target: TargetArgument = None,
    node: NodeOption = None,
    all_tasks: Annotated[bool, typer.Option("--all", "-a", help="Also those that were told to stop.")] = False,
) -> None:
    """The tasks, where they run and how they are."""
    show_table(
        tasks_of(ApiClient.from_environment(), target, node=node, everything=all_tasks),
        "task=id service node phase health restarts cpu memory exit changed message",
        **TASK_COLUMNS,
        exit=_exit_text,
        changed=lambda task: age(task.changed_at),
    )


def _exit_text(task: schema.TaskView) -> str:
    """Not of one that ended by the signal with which it was stopped: that is no failure."""
    as_told = task.phase == "stopped" and task.exit_code in STOP_STATUSES
    return "" if task.exit_code is None or as_told else str(task.exit_code)


def top(
    target: TargetArgument = None,
    node: NodeOption = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Show it anew every 2 s, until interrupted.")] = False,
) -> None:
    """What running tasks use of processors and memory, the busiest first."""
    client = ApiClient.from_environment()
    while True:
        measured = [task for task in tasks_of(client, target, node=node) if task.cpus_used is not None]
        measured.sort(key=lambda task: (-(task.cpus_used or 0), -(task.memory_used_bytes or 0), task.id))
        if watch:
            print(CLEAR, end="")
        show_table(measured, "cpu memory service node task=id", **TASK_COLUMNS)
        if not watch:
            return
        time.sleep(TOP_EVERY_S)


def retry(
    task: Annotated[str, typer.Argument(metavar="TASK", help="Its id or its name, as `swarmlet tasks` shows them.")],
) -> None:
    """Try a task again at once that has failed so often that its node waits long between two attempts."""
    client = ApiClient.from_environment()
    reply = client.write("POST", path_to("tasks", the_task(client, task).id, "retry"))
    report(reply, f"{task}: tried again; see 'swarmlet tasks'")
