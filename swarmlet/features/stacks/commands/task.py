"""`swarmlet task`: debug single tasks, on any node. `swarmlet ps` lists them."""

import posixpath
import re
import signal
import sys
from contextlib import ExitStack
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, GET_TASK, LIST_SERVICES, LIST_STACKS, LIST_TASKS
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import format_age, format_count, is_machine_readable, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.targets import TASK_ID, require_single_task
from swarmlet.client.failover import PORT_MAX
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.diagnosis.commands.crash_records import (
    DEFAULT_RECORD_LIMIT,
    RECORDS_MAX,
    fetch_crash_records,
    format_crash_record,
    format_run_time,
)
from swarmlet.features.diagnosis.endpoints import GET_TASK_SNAPSHOT
from swarmlet.features.projects.commands.default_stack import AllStacksOption, choose_listed_target
from swarmlet.features.projects.commands.names import resolve_name, resolve_service, resolve_target
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.relay import (
    CommandArgument,
    EnvOption,
    TaskTargetArgument,
    UserOption,
    build_command_request,
    build_session_request,
    print_notice,
    resolve_task,
)
from swarmlet.features.sessions.commands.streams import ComposeStyleCommand, InteractiveOption, TtyOption
from swarmlet.features.sessions.commands.terminal import relay_session
from swarmlet.features.stacks.commands.log_streams.printing import print_output_line
from swarmlet.features.stacks.endpoints import STREAM_OUTPUT
from swarmlet.model.ids import stack_of
from swarmlet.model.quantities import parse_size_bytes
from swarmlet.node.exec.requests import DEFAULT_COPY_BYTES_MAX, AttachRequest, DebugRequest

DEBUG_IMAGE = "docker.io/library/busybox:1.37"
TASK_PATH = re.compile(r"(?P<target>\w[\w.-]*):(?P<path>.+)", re.DOTALL)
PORTS = re.compile(r"(?:([0-9]{0,5}):)?([0-9]{1,5})")

app = typer.Typer(name="task", no_args_is_help=True, help="Debug tasks ('swarmlet ps' lists them).")
TaskArgument = Annotated[
    str,
    typer.Argument(
        metavar="TASK",
        callback=resolve_service,
        help="A task's ID or name, as 'swarmlet ps' shows it.",
        autocompletion=complete_names(LIST_TASKS),
    ),
]


@app.command()
def output(task: TaskArgument) -> None:
    """Print the recent output of a task's container without redaction, such as a first password. Needs 'exec'."""
    client = connect()
    for line in client.stream(STREAM_OUTPUT, require_single_task(client, task).id):
        print_output_line(line, as_text=True)


@app.command()
@listing_command
def crashes(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="[TASK|STACK|STACK.SERVICE]",
            callback=resolve_target,
            help="Removed ones work too. A task ID shows its latest record in full.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_TASKS),
        ),
    ] = None,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Include normal stops and successful exits.")] = False,
    full: Annotated[bool, typer.Option("--full", help="Show the latest record in full.")] = False,
    limit: Annotated[
        int | None,
        typer.Option(
            min=1, max=RECORDS_MAX, help=f"Number of records. Default: {DEFAULT_RECORD_LIMIT}, or 1 with --full."
        ),
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="Show the same details for a running task.")] = False,
    all_stacks: AllStacksOption = False,
) -> None:
    """Show why tasks exited.

    A full record has the cause, resource usage, last log lines, probe results, DNS lookups and refused connections.
    """
    client = connect()
    if now:
        if target is None:
            raise ActionFailed(
                "NoTaskNamed", "--now shows one task: specify it, as in 'swarmlet task crashes shop.web.1 --now'"
            )
        live_snapshot = client.call(GET_TASK_SNAPSHOT, require_single_task(client, target).id)
        print_result(live_snapshot, format_crash_record(live_snapshot))
        return

    target = choose_listed_target(client, target, all_stacks)
    is_task = TASK_ID.fullmatch(target or "") is not None
    records = fetch_crash_records(client, target, everything or is_task, limit or DEFAULT_RECORD_LIMIT)
    if records and (full or is_task) and not is_machine_readable():
        reports = ["\n".join(format_crash_record(crash)) for crash in records[: limit or 1]]
        print("\n\n".join(reports))
        return

    of_target = f" of '{target}'" if target else ""
    if everything or is_task:
        empty = f"no node has recorded an exit{of_target}"
    else:
        empty = f"no node has recorded a failure{of_target}; --all also shows normal exits"
    show_table(
        records,
        "task service node ago ran by reason | revision last_line",
        empty=empty,
        ago=lambda crash: format_age(crash.record.at),
        ran=lambda crash: format_run_time(crash.record),
        by=lambda crash: crash.record.end.by.value if crash.record.end else "",
        reason=lambda crash: crash.record.end.reason if crash.record.end else "",
        last_line=lambda crash: crash.record.lines[-1].text if crash.record.lines else "",
    )


@app.command()
def attach(
    target: TaskTargetArgument,
    interactive: Annotated[bool, typer.Option("--interactive", "-i", help="Forward standard input.")] = False,
    tty: Annotated[bool, typer.Option("--tty", "-t", help="Allocate a pseudo-TTY.")] = False,
) -> None:
    """Attach to the output, and with -i the input, of a task's main process.

    Ctrl-C detaches and leaves it running. With -it, Ctrl-C goes to the process: detach with Ctrl-P, Ctrl-Q.
    """
    client = connect()
    request = build_session_request(AttachRequest, interactive, tty)
    session = SessionsApi(client).attach(resolve_task(client, target), request)
    if sys.stderr.isatty():
        print_notice(f"attached; detach with {'Ctrl-P, Ctrl-Q' if interactive and tty else 'Ctrl-C'}")
    raise typer.Exit(relay_session(session, request, may_detach=True))


@app.command(cls=ComposeStyleCommand)
def debug(
    target: TaskTargetArgument,
    command: CommandArgument = None,
    image: Annotated[
        str, typer.Option(envvar="SWARMLET_DEBUG_IMAGE", help="The debug container's image.")
    ] = DEBUG_IMAGE,
    interactive: InteractiveOption = None,
    tty: TtyOption = None,
    env: EnvOption = None,
    user: UserOption = "",
    cap_add: Annotated[list[str] | None, typer.Option(help="Add a capability, such as NET_RAW or SYS_PTRACE.")] = None,
) -> None:
    """Run a debug container in a task's network and process namespaces.

    Example: swarmlet task debug shop.web -- ps

    The task's files are in /proc/1/root. The stack's security policy applies. The container is removed on exit.
    """
    added = [capability.upper() for capability in cap_add or ()]
    request = build_command_request(
        DebugRequest, command or (), interactive, tty, env, user=user, image=image, cap_add=added
    )
    client = connect()
    task = resolve_task(client, target)
    stack = stack_of(target) if "." in target else ""
    session = retry_after_remedies(client, stack, lambda: SessionsApi(client).debug(task, request))
    raise typer.Exit(relay_session(session, request))


@app.command()
def cp(
    source: Annotated[str, typer.Argument(help="A local path, TASK:/PATH or STACK.SERVICE:/PATH.")],
    destination: Annotated[str, typer.Argument(help="Same forms as SOURCE. Exactly one of the two must be in a task.")],
    max_size: Annotated[
        str, typer.Option(help="Abort if the copy exceeds this size.")
    ] = f"{DEFAULT_COPY_BYTES_MAX >> 30}g",
    replaced: Annotated[
        bool, typer.Option("--replaced", help="Copy from a service's earlier containers, each into its own directory.")
    ] = False,
) -> None:
    """Copy files to or from a task.

    Example: swarmlet task cp shop.web:/etc/nginx ./nginx

    DIRECTORY/. copies only the directory's contents. The image does not need tar.
    """
    matches = map(TASK_PATH.fullmatch, (source, destination))
    task_paths = [match for match in matches if match]
    if len(task_paths) != 1 or not task_paths[0]["path"].isprintable():
        message = "exactly one side must be TASK:/PATH or STACK.SERVICE:/PATH"
        raise ActionFailed("BadCopy", f"{message}: put ./ before a local name with a colon")
    (task_path,) = task_paths
    target, remote_path = task_path.group("target", "path")

    client = connect()
    limit = parse_size_bytes(max_size)
    path = posixpath.join("/", remote_path)
    name = resolve_name(target)
    is_download = task_path.group() == source
    if replaced:
        if not is_download or name.count(".") != 1:
            raise ActionFailed("BadCopy", "--replaced copies from a service: write STACK.SERVICE:/PATH as the source")
        copied = SessionsApi(client).download_saved(name, posixpath.normpath(path), destination, limit)
        place = f"from the earlier containers of {name}"
    elif is_download:
        task = resolve_task(client, name)
        copied = SessionsApi(client).download(task, path, destination, limit)
        place = f"from task {task}"
    else:
        task = resolve_task(client, name)
        copied = SessionsApi(client).upload(task, source, path, limit)
        place = f"to task {task}"
    for cause in copied.skipped_because:
        print_notice(f"skipped: {cause}")
    if replaced and not copied.files:
        raise ActionFailed("NoSuchFile", f"no earlier container of {name} has left {quote_for_message(path)}")
    skipped = f"; {copied.skipped} skipped" if copied.skipped else ""
    print_result(
        copied,
        f"copied {format_count(copied.files, 'file')} ({copied.size_bytes:,} bytes) {place}{skipped}",
    )


@app.command()
def port_forward(
    target: TaskTargetArgument,
    ports: Annotated[
        list[str], typer.Argument(metavar="[LOCAL:]PORT...", help="TCP ports. :PORT picks a free local port.")
    ],
    address: Annotated[
        str, typer.Option(help="The local address. Anyone who can reach it can reach the task.")
    ] = "127.0.0.1",
) -> None:
    """Forward local ports to a service until Ctrl-C.

    Example: swarmlet task port-forward shop.db 5432

    If the task stops, new connections go to another ready task.
    """
    client = connect()
    pairs = [_parse_port_pair(mapping) for mapping in ports]
    # Fail early on an unknown name. For STACK.SERVICE only the service must exist, since it may have no task now.
    if target.count(".") == 1:  # STACK.SERVICE. Both requests serve only to raise if the name is unknown.
        client.call(GET_SERVICE, target)
    else:
        client.call(GET_TASK, resolve_task(client, target))

    with ExitStack() as listening:
        for local, port in pairs:
            forwarder = listening.enter_context(
                SessionsApi(client).forward(target, port, (address, local), print_notice)
            )
            host = f"[{address}]" if ":" in address else address
            print(f"forwarding {host}:{forwarder.address[1]} to port {port} of {target}", flush=True)
        signal.pause()


def _parse_port_pair(text: str) -> tuple[int, int]:
    """Parse `80`, `8080:80` or `:80` into the local and the remote port. A local port of 0 means any free port."""
    if ports := PORTS.fullmatch(text):
        local_text, remote_text = ports.groups()
        port = int(remote_text)
        local = port if local_text is None else int(local_text or 0)
        if local <= PORT_MAX and 0 < port <= PORT_MAX:
            return local, port
    raise ActionFailed("BadPort", f"{quote_for_message(text)} is not a valid port: expected 80, 8080:80 or :80")
