"""Services: how they are, scaling and restarting one, its rollouts and the revisions it has had; and their tasks.

What changes a service waits until it is so.
"""

import signal
import sys
from functools import partial
from typing import Annotated, Any

import typer

from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import services as schema
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table, wants_full_screen
from swarmlet.cli.options import CONTEXT, DryRunOption
from swarmlet.cli.output import (
    ProgressLines,
    age,
    is_job,
    is_scheduled,
    megabytes,
    report,
    told_programs,
)
from swarmlet.cli.waiting import TIMEOUT_S, AtCanaryStep, DetachOption, TimeoutOption, wait_converged, wait_scaled_down
from swarmlet.cli.words import tasks_of, the_task

KEYS_SHOWN_MAX = 3
STOP_STATUSES = (128 + signal.SIGTERM, 128 + signal.SIGKILL)

rollout_app = typer.Typer(no_args_is_help=True, help="The present rollout of a service: look at it, and steer it.")

ServiceArgument = Annotated[
    str,
    typer.Argument(
        metavar="STACK.SERVICE", help="As `swarmlet services` shows it.", autocompletion=names_of("services")
    ),
]
TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        help="Only this stack's, or this service's.",
        autocompletion=names_of("stacks", "services"),
    ),
]
NodeOption = Annotated[str | None, typer.Option(help="Only those on this node.", autocompletion=names_of("nodes"))]
TASK_COLUMNS: dict[str, Any] = {
    "service": lambda task: f"{task.service}.{task.slot}",
    "cpu": lambda task: "-" if task.cpus_used is None else f"{task.cpus_used:.2f}",
    "memory": lambda task: megabytes(task.memory_used_bytes),
}


@listing
def services(
    stack: Annotated[str | None, typer.Argument(help="Only this stack's.", autocompletion=names_of("stacks"))] = None,
) -> None:
    """List the services, with their ready tasks and their problems."""
    show_table(
        connect().services.list(stack),
        "service=id state ready mode image ports problem | updated outdated revision",
        empty="no service is deployed: 'swarmlet deploy STACK compose.yaml' makes some",
        state=_state_text,
        ready=lambda service: "" if is_scheduled(service) else f"{service.ready}/{service.wanted}",
        ports=lambda service: " ".join(map(str, service.ports)),
        problem=lambda service: "; ".join(
            [
                _with_verdict(service.verdict, service.problem),
                *(f"{node}: {why}" for node, why in sorted(service.per_node.items())),
            ]
        ),
    )


@listing
def networks() -> None:
    """Which services find each other, at which addresses, and by which names."""
    show_table(
        connect().services.networks(),
        "network service address names",
        empty="no service is in a network: see 'swarmlet services'",
        address=lambda member: f"{member.address} {member.fixed_address}".strip() or "-",
        names=lambda member: " ".join(member.names),
    )


def _with_verdict(verdict: str, symptom: str) -> str:
    return ": ".join(filter(None, (verdict, symptom)))


def _state_text(service: schema.ServiceView) -> str:
    """A job is not there to stay as it is: it has ended, or its time will come."""
    if is_job(service) and service.state == schema.ServiceState.CONVERGED:
        return "scheduled" if is_scheduled(service) else "done"
    if service.asleep and service.state == schema.ServiceState.CONVERGED:
        return "asleep"
    return service.state


def scale(
    service: ServiceArgument,
    replicas: Annotated[int, typer.Argument(min=0, help="How many tasks; 0 stops all.")],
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
    client, progress = connect(), ProgressLines()
    reply = client.services.scale(service, replicas)
    if detach:
        report(reply, f"{service}: committed, {replicas} replicas")
        return
    poll = partial(client.latest.services.get, service)
    view = wait_converged(poll, TIMEOUT_S if timeout is None else timeout, progress)
    wait_scaled_down(client, service, timeout, progress)
    report(view, f"{service}: {view.ready} of {replicas} replicas ready after {progress.passed_s:.1f} s")


def restart(
    service: ServiceArgument,
    rolling: Annotated[bool, typer.Option("--rolling", help="One task at a time, whatever the service says.")] = False,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Replace all tasks of a service by new ones, as its `update_config` says, and wait until they are ready."""
    reply = connect().services.restart(service, rolling=rolling)
    _follow(service, reply, "its tasks are being replaced", "restarted", None if detach else timeout)


def _follow(service: str, reply: WriteReply, begun: str, done: str = "", timeout_s: float | None = None) -> None:
    """Says that it is `done` once it is as declared; without a time-out at once that it has `begun`."""
    if timeout_s is None:
        report(reply, f"{service}: {begun}")
        return
    progress = ProgressLines()
    view = wait_converged(partial(connect().latest.services.get, service), timeout_s, progress)
    if not done:
        # 'back to revision 3', of 'back to revision 3: asked for'.
        done = view.rollout.reason.partition(":")[0] if view.rollout is not None else "rolled back"
    report(view, f"{service}: {done}, {view.ready} of {view.wanted} ready after {progress.passed_s:.1f} s")


@listing
def history(
    target: Annotated[
        str,
        typer.Argument(
            metavar="STACK.SERVICE|STACK",
            help="A service, or all of a stack.",
            autocompletion=names_of("stacks", "services"),
        ),
    ],
) -> None:
    """The revisions that a service has had, the youngest first. `swarmlet rollback` goes back to one."""
    client = connect()
    show_table(
        client.services.history(target) if "." in target else client.stacks.history(target),
        "service revision=number image outcome begun=begun_at changed reason | *number replicas mode",
        empty=f"no rollout of {target} has begun yet",
        revision=lambda item: f"{item.number}{' *' if item.current else ''}",
        begun=lambda item: age(item.begun_at),
        changed=lambda item: (
            ", ".join(item.changed[:KEYS_SHOWN_MAX]) + (", …" if item.changed[KEYS_SHOWN_MAX:] else "")
        ),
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
    """Roll a service back to an earlier revision, with all its settings, and wait until it is ready."""
    _follow(service, connect().services.rollback(service, to), "goes back", timeout_s=None if detach else timeout)


@rollout_app.command()
def status(service: ServiceArgument) -> None:
    """How far a service's rollout is, and what it waits for."""
    view = connect().services.get(service)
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
def pause(service: ServiceArgument, _dry_run: DryRunOption = False) -> None:
    """Pause a rollout. Replacements under way finish; no others begin, and nothing is rolled back."""
    _follow(service, connect().services.rollout(service, schema.RolloutAction.PAUSE), "the rollout is paused")


@rollout_app.command()
def resume(
    service: ServiceArgument,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Go on, with a paused rollout or from a canary step that waits, and wait for the end or for the next step."""
    reply, progress = connect().services.rollout(service, schema.RolloutAction.RESUME), ProgressLines()
    try:
        _follow(service, reply, "the rollout goes on", "rolled out", None if detach else timeout)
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
    reply = connect().services.rollout(service, schema.RolloutAction.ABORT)
    _follow(service, reply, "the rollout is taken back", "taken back", None if detach else timeout)


@listing
def tasks(
    target: TargetArgument = None,
    node: NodeOption = None,
    all_tasks: Annotated[bool, typer.Option("--all", "-a", help="Also those that were told to stop.")] = False,
) -> None:
    """The tasks, where they run and how they are."""
    show_table(
        tasks_of(connect(), target, node=node, everything=all_tasks),
        "task=id service node phase health restarts cpu=cpus_used memory=memory_used_bytes exit=exit_code "
        "changed=changed_at message | desired image revision",
        empty="there is no such task: see 'swarmlet services'"
        + ("" if all_tasks else ", or add --all for stopped ones"),
        **TASK_COLUMNS,
        exit=_exit_text,
        message=lambda task: _with_verdict(task.verdict, task.message),
        changed=lambda task: age(task.changed_at),
    )


def _exit_text(task: schema.TaskView) -> str:
    """Not of one that ended by the signal with which it was stopped: that is no failure."""
    as_told = task.phase == "stopped" and task.exit_code in STOP_STATUSES
    return "" if task.exit_code is None or as_told else str(task.exit_code)


@listing
def top(target: TargetArgument = None, node: NodeOption = None) -> None:
    """What tasks use of processors and memory, the busiest first. On a terminal it is a live full screen."""
    from swarmlet.cli.top.rows import filter_for, limits_in_reach

    found = tasks_of(connect(), target, node=node)
    if wants_full_screen():
        from swarmlet.cli.top.app import TopApp

        screen = TopApp(CONTEXT.get(), filter_for(target, node, found))
        screen.run()
        sys.exit(screen.return_code)
    measured = [task for task in found if task.cpus_used is not None]
    measured.sort(key=lambda task: (-(task.cpus_used or 0), -(task.memory_used_bytes or 0), task.id))
    show_table(
        measured,
        "cpu=cpus_used memory=memory_used_bytes service node *task=id problem | restarts image",
        problem=limits_in_reach,
        empty="no task is measured yet: see 'swarmlet tasks'",
        **TASK_COLUMNS,
    )


def retry(
    task: Annotated[
        str,
        typer.Argument(
            metavar="TASK", help="Its id or its name, as `swarmlet tasks` shows them.", autocompletion=names_of("tasks")
        ),
    ],
    _dry_run: DryRunOption = False,
) -> None:
    """Start a failing task again now, without waiting for its back-off."""
    client = connect()
    reply = client.tasks.retry(the_task(client, task).id)
    report(reply, f"{task}: tried again; see 'swarmlet tasks'")
