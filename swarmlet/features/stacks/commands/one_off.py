"""Start a one-off command, and connect it to this process's input and output until it ends."""

import secrets
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.client.session import OpenSession
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.relay import build_session_request, print_notice
from swarmlet.features.sessions.commands.terminal import relay_session, send_input
from swarmlet.features.stacks.commands.log_streams.container_output import FollowedOutput
from swarmlet.features.stacks.commands.log_streams.printing import print_output_line
from swarmlet.features.stacks.endpoints import GET_ONE_OFF, REMOVE_ONE_OFF, START_ONE_OFF
from swarmlet.features.stacks.schema.one_off import OneOffRequest, OneOffView
from swarmlet.node.exec.requests import AttachRequest

END_REPORT_TIMEOUT_S = 15.0
UNRUNNABLE_EXIT_CODES = (126, 127)


def run_one_off(client: ApiClient, service: str, request: OneOffRequest, *, is_attached: bool = True) -> OneOffView:
    """Run a one-off command, by default on this process's input and output, and return its final state."""
    name = secrets.token_hex(16)
    try:
        client.call(START_ONE_OFF, service, name, body=request)
        if is_attached:
            final_state = _follow_output(client, service, name, request)
        else:
            final_state = _wait_for_end(client, service, name)
    except (KeyboardInterrupt, BrokenPipeError):  # a closed pipe would also end a local command
        with _ignore_interrupts():
            _clean_up(client, service, name)
        raise
    # Other errors skip the cleanup on purpose. The command then runs until its timeout, so that a broken connection
    # cannot abort a database migration.
    _clean_up(client, service, name)
    return final_state


def _follow_output(client: ApiClient, service: str, name: str, request: OneOffRequest) -> OneOffView:
    """Connect the command to this process's input and output, and return its final state."""
    started = _wait(client, service, name, lambda view: view.task is not None and view.task.phase == "running")
    if started.task is None or (started.ended_at is not None and started.exit_code is None):
        return started  # it has no task or has ended without an exit code, so there is no output to follow

    # With a terminal, one attached session carries both input and output. Without one, Podman damages the output that
    # it replays to a session, so the session only sends the input, and the output is read from the task's log.
    attachment = build_session_request(AttachRequest, request.stdin, request.tty, with_log=request.tty)
    session = _attach(client, started, name, attachment) if request.stdin or request.tty else None
    if session is not None and request.tty:
        relay_session(session, attachment)
        return _wait_for_end(client, service, name)

    output = FollowedOutput(client, started.task)
    has_output = False
    with ThreadPoolExecutor(1) as threads, session or nullcontext():
        sending = threads.submit(send_input, session) if session else None
        for line in output.read_lines():
            has_output = True
            print_output_line(line)
        if sending is not None:
            # Raise any error from sending: a command that got only a part of its input may still exit with 0.
            sending.result()
    ended = _wait_for_end(client, service, name)
    # A shell prints why it cannot run a program. If the engine could not, only the task's status tells.
    if ended.exit_code in UNRUNNABLE_EXIT_CODES and not has_output and ended.task is not None:
        print_notice(f"the command in {service} has failed: {ended.task.message}")
    # A dump with a hole in it must not look like a success.
    if ended.exit_code == 0 and output.has_gaps and not sys.stdout.isatty():
        _clean_up(client, service, name)
        problem = f"the command in {service} has succeeded, but a part of its output is missing"
        raise ActionFailed("OutputIncomplete", f"{problem}: use 'swarmlet exec' for output of this size")
    return ended


def _attach(client: ApiClient, run: OneOffView, name: str, request: AttachRequest) -> OpenSession | None:
    """Attach to the command, or return None if it has ended already. Its log then has all the output."""
    assert run.task is not None
    try:
        return SessionsApi(client).attach(run.task.id, request) if run.ended_at is None else None
    except SwarmletError:
        # Attaching also fails if the command has just ended, which its node reports a little later.
        if _wait_for_end(client, run.service, name, END_REPORT_TIMEOUT_S).ended_at is None:
            raise
        return None


def _wait_for_end(client: ApiClient, service: str, name: str, timeout_s: float | None = None) -> OneOffView:
    """Poll until the command has ended or the timeout has passed, and return its latest state."""
    return _wait(client, service, name, until=lambda _view: False, timeout_s=timeout_s)  # no other condition ends it


def _wait(
    client: ApiClient, service: str, name: str, until: Callable[[OneOffView], bool], timeout_s: float | None = None
) -> OneOffView:
    """Poll until the condition holds or the command has ended, and print what it waits for."""
    notices = _StderrProgress()
    notices.status = f"the command in {service} has not started or ended yet"
    # Without `timeout_s`, the loop still ends: the cluster stops the command at the run's deadline.
    for view in poll_until_timeout(lambda: client.latest.call(GET_ONE_OFF, service, name), timeout_s, notices):
        if view.ended_at is not None or until(view):
            break
        reason = view.reason
        if not reason and view.task and view.task.phase in ("pending", "pulling"):
            reason = view.task.message
        if reason:
            notices.update(reason)
    return view


@contextmanager
def _ignore_interrupts() -> Iterator[None]:
    """Ignore further signals. `timeout` sends its signal twice: to the process, and to its group."""
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _clean_up(client: ApiClient, service: str, name: str) -> None:
    try:
        client.call(REMOVE_ONE_OFF, service, name)
    except SwarmletError as error:
        print_notice(f"the task was not removed, and the cluster will do so after its timeout: {error}")


class _StderrProgress(ProgressPrinter):
    """Progress on standard error, because standard output belongs to the command."""

    def update(self, line: str) -> None:
        if line != self.status:
            print_notice(line)
        self.status = HEARTBEAT.status = line
