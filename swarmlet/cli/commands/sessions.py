"""`swarmlet exec`, `attach`, `debug`, `cp` and `port-forward`: into a task on any node, through any peer."""

import os
import posixpath
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Annotated, Any, TypeVar

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.client.peers import PORT_MAX
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.output import counted, report
from swarmlet.cli.terminal import STDIN, converse, terminal_size
from swarmlet.cli.words import TASK_ID, checked_options
from swarmlet.errors import Failed, one_line, shown
from swarmlet.model.quantities import size_bytes
from swarmlet.node.exec.requests import COPY_BYTES_USUAL_MAX, AttachRequest, DebugRequest, ExecRequest

DEBUG_IMAGE = "docker.io/library/busybox:1.37"
IN_A_TASK = re.compile(rf"({TASK_ID.pattern}|[\w-]+\.[\w.-]+):(.+)", re.DOTALL)
PORTS = re.compile(r"(?:([0-9]{0,5}):)?([0-9]{1,5})")
RequestT = TypeVar("RequestT", bound=AttachRequest)

Target = Annotated[
    str,
    typer.Argument(
        metavar="TASK|STACK.SERVICE",
        help="A task's id, STACK.SERVICE.SLOT, or a service for one of its ready tasks.",
        autocompletion=names_of("services", "tasks"),
    ),
]
Command = Annotated[
    list[str] | None, typer.Argument(metavar="COMMAND", help="The program and its arguments. Without one: sh.")
]
Interactive = Annotated[bool, typer.Option("--interactive", "-i", help="Pass your input on.")]
Terminal = Annotated[bool, typer.Option("--tty", "-t", help="Use a terminal.")]
Variables = Annotated[
    list[str] | None, typer.Option("--env", "-e", metavar="NAME[=VALUE]", help="Set a variable, or pass yours on.")
]
User = Annotated[str, typer.Option("--user", "-u", help="USER[:GROUP] in place of the task's.", show_default=False)]
Directory = Annotated[str | None, typer.Option("--workdir", "-w", help="The directory to run in.")]


def exec_(
    target: Target,
    command: Command = None,
    interactive: Interactive = False,
    tty: Terminal = False,
    env: Variables = None,
    user: User = "",
    workdir: Directory = None,
) -> None:
    """Run a command in a task on any node, and exit with its code: swarmlet exec -it shop.web sh.

    Options stand before the task. The command is killed if you leave before it ends.
    """
    words = command or []
    if words[:1] == ["--"]:
        words = words[1:]
    elif words and words[0].startswith("-"):
        raise Failed("BadCommand", f"{shown(words[0])} is no program: write options before {target}")
    wanted = _command(ExecRequest, words, interactive, tty, env, user=user, working_dir=workdir)
    client = connect()
    raise typer.Exit(converse(client.sessions.execute(_task(client, target), wanted), wanted))


def attach(target: Target, interactive: Interactive = False, tty: Terminal = False) -> None:
    """Join the output of a task's own program, and with -i its input.

    Ctrl-C leaves it running. With -it, Ctrl-C goes to the program: leave with Ctrl-P, Ctrl-Q.
    """
    client, wanted = connect(), _request(AttachRequest, interactive, tty)
    session = client.sessions.attach(_task(client, target), wanted)
    if sys.stderr.isatty():
        _say(f"attached; leave with {'Ctrl-P, Ctrl-Q' if interactive and tty else 'Ctrl-C'}")
    raise typer.Exit(converse(session, wanted, may_detach=True))


def debug(
    target: Target,
    command: Command = None,
    image: Annotated[str, typer.Option(envvar="SWARMLET_DEBUG_IMAGE", help="The image with the tools.")] = DEBUG_IMAGE,
    interactive: Interactive = False,
    tty: Terminal = False,
    env: Variables = None,
    user: User = "",
    cap_add: Annotated[list[str] | None, typer.Option(help="One more capability, like NET_RAW or SYS_PTRACE.")] = None,
) -> None:
    """Run a container with tools beside a task, with its network and processes: swarmlet debug shop.web -- ps.

    The task's files are in /proc/1/root. The stack's security policy applies. The container goes when you leave.
    """
    added = [each.upper() for each in cap_add or ()]
    wanted = _command(DebugRequest, command or (), interactive, tty, env, user=user, image=image, cap_add=added)
    client = connect()
    raise typer.Exit(converse(client.sessions.debug(_task(client, target), wanted), wanted))


def cp(
    source: Annotated[str, typer.Argument(help="A local path, TASK:/PATH or STACK.SERVICE:/PATH.")],
    destination: Annotated[str, typer.Argument(help="Likewise. Exactly one of the two is in a task.")],
    max_size: Annotated[str, typer.Option(help="Stop a copy that is larger.")] = f"{COPY_BYTES_USUAL_MAX >> 30}g",
) -> None:
    """Copy a file or directory out of a task or into it: swarmlet cp shop.web:/etc/nginx ./nginx.

    DIRECTORY/. copies only its contents. The image needs no tar.
    """
    inside = [found for each in (source, destination) if (found := IN_A_TASK.fullmatch(each))]
    if len(inside) != 1 or not inside[0][2].isprintable():
        told = "exactly one side must be TASK:/PATH or STACK.SERVICE:/PATH"
        raise Failed("BadCopy", f"{told}: write ./ before a local name with a colon")
    client, limit, path = connect(), size_bytes(max_size), posixpath.join("/", inside[0][2])
    task = client.sessions.task_of(inside[0][1])
    if inside[0][0] == source:
        copied, way = client.sessions.download(task, path, destination, limit), "from"
    else:
        copied, way = client.sessions.upload(task, source, path, limit), "to"
    for each in copied.skipped_because:
        _say(f"skipped: {each}")
    skipped = f"; {copied.skipped} skipped" if copied.skipped else ""
    report(copied, f"copied {counted(copied.files, 'file')} ({copied.size_bytes:,} bytes) {way} task {task}{skipped}")


def port_forward(
    target: Target,
    ports: Annotated[
        list[str], typer.Argument(metavar="[LOCAL:]PORT...", help="TCP ports. :PORT takes any free local one.")
    ],
    address: Annotated[str, typer.Option(help="Where to listen. Whoever reaches it reaches the task.")] = "127.0.0.1",
) -> None:
    """Lead local ports to a service until Ctrl-C: swarmlet port-forward shop.db 5432.

    When its task ends, the next connection gets another one that is ready.
    """
    client, pairs = connect(), [_port_pair(each) for each in ports]
    # A wrong name fails at once. A service may be without a task for the moment.
    _ = client.services.get(target) if target.count(".") == 1 else client.tasks.get(_task(client, target))
    with ExitStack() as listening:
        for local, port in pairs:
            forwarder = listening.enter_context(client.sessions.forward(target, port, (address, local), _say))
            host = f"[{address}]" if ":" in address else address
            print(f"forwarding {host}:{forwarder.address[1]} to port {port} of {target}", flush=True)
        signal.pause()


def _port_pair(text: str) -> tuple[int, int]:
    if found := PORTS.fullmatch(text):
        local, port = int(found[2] if found[1] is None else found[1] or 0), int(found[2])
        if local <= PORT_MAX and 0 < port <= PORT_MAX:
            return local, port
    raise Failed("BadPort", f"{shown(text)} names no port: write 80, 8080:80 or :80")


def _command(
    kind: type[RequestT], words: Sequence[str], stdin: bool, tty: bool, variables: Sequence[str] | None, **more: Any
) -> RequestT:
    if not words:
        words, stdin, tty = ["sh"], True, tty or os.isatty(STDIN)
    environment = {"TERM": "xterm"} if tty else {}  # an image may not know a rarer one
    for each in variables or ():
        name, has_value, value = each.partition("=")
        if not has_value and name not in os.environ:
            raise Failed("NoSuchVariable", f"the variable {shown(name)} is not set here: write NAME=VALUE")
        environment[name] = value if has_value else os.environ[name]
    return _request(kind, stdin, tty, command=words, environment=environment, **more)


def _request(kind: type[RequestT], stdin: bool, tty: bool, **more: Any) -> RequestT:
    if stdin and tty and not os.isatty(STDIN):
        raise Failed("NoTerminal", "your input is no terminal: leave out -t")
    rows, columns = terminal_size()
    with checked_options():
        return kind(stdin=stdin, tty=tty, rows=rows, columns=columns, **more)


def _task(client: ApiClient, target: str) -> str:
    if "." not in target and not TASK_ID.fullmatch(target):
        raise Failed("BadTarget", f"{shown(target)} is no task: write STACK.SERVICE, or an id of 'swarmlet tasks'")
    task = client.sessions.task_of(target)
    if task != target and sys.stderr.isatty():
        _say(f"task {task} of {target}")
    return task


def _say(news: str) -> None:
    sys.stderr.write(f"swarmlet: {one_line(news)}\n")
