"""`swarmlet deploy --rehearse`: try a release on a clone of its stack, and then a rollback of it.

The clone is examined three times: with the current release, with the new one, and with the current one again on the
data that the new one has left. A request or a check counts against a release only if it passed the first time, since
a clone lacks what production has outside. The clone expires soon unless this command keeps renewing it.
"""

import http.client
import secrets
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, redirect_stdout, suppress
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

import typer

from swarmlet.api.common_endpoints import LIST_TASKS, TasksQuery
from swarmlet.api.schema.services import TaskView
from swarmlet.api.schema.stacks import DeployReply, DeployRequest
from swarmlet.cli.convergence import NotConverged, wait_converged
from swarmlet.cli.failures import FAILURE_STATUS, UNSAFE_STATUS
from swarmlet.cli.options import confirm, is_interactive
from swarmlet.cli.output import ProgressPrinter, is_machine_readable, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.client import ApiClient
from swarmlet.compose.parse_context import ComposeInputs
from swarmlet.compose.stack import check_stack
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.clones.commands.clone import split_service_command, wait_until_created
from swarmlet.features.clones.endpoints import (
    CLONE_STACK,
    REHEARSE_RELEASE,
    SET_CLONE_LIFETIME,
    CloneLifetime,
    CloneRequest,
    RehearsalReport,
    RollbackVerdict,
)
from swarmlet.features.diagnosis.endpoints import DIAGNOSE, TargetQuery
from swarmlet.features.logs.endpoints import SEARCH_LOGS, LogSearchQuery
from swarmlet.features.revisions.commands import wait_until_started
from swarmlet.features.revisions.endpoints import PREVIEW_ROLLBACK, ROLL_BACK_STACK, RollbackQuery, StackRollbackRequest
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.commands.relay import print_notice
from swarmlet.features.stacks.commands.one_off import run_one_off
from swarmlet.features.stacks.commands.sent_paths import deploy_with_uploads
from swarmlet.features.stacks.endpoints import GET_STACK, REMOVE_STACK
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.databases import owns_file_format
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.ids import NAME_CHARACTERS_MAX, REHEARSAL_PREFIX
from swarmlet.model.spec import ServiceSpec

TTL_S, RENEWAL_S = 600.0, 60.0
PROBE_TIMEOUT_S, PROBES_MAX = 10.0, 20
LOG_LINES_MAX, FAILED_TASKS_SHOWN_MAX = 15, 3
CHECK_LINES_MAX = 1000

SendRelease = Callable[[Callable[[], DeployReply]], DeployReply]
"""Calls the function that deploys the release, and again after supplying what the cluster lacks."""


class _Probe(NamedTuple):
    """A request to a port that production publishes or routes to."""

    service: str
    port: int
    host: str
    path: str

    def __str__(self) -> str:
        return f"GET {self.path} on {self.service}:{self.port}"


def rehearse_deploy(
    client: ApiClient,
    stack: str,
    given: ComposeInputs,
    request: DeployRequest,
    check: str | None,
    timeout_s: float | None,
    *,
    applies: bool,
    yes: bool,
) -> bool:
    """Rehearse a deploy and print the report. Return whether to deploy `request`, which is then tied to the result."""
    parsed = check_stack(stack, given)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]

    def send_release(send: Callable[[], DeployReply]) -> DeployReply:
        return retry_after_remedies(client, stack, lambda: deploy_with_uploads(client, stack, request, send))

    report = rehearse(client, stack, request, parsed.services, split_service_command(check), send_release, timeout_s)
    is_risky = report.rollback is not RollbackVerdict.SAFE
    goes_on = applies and not report.failure and (yes or not is_risky or is_interactive())
    with redirect_stdout(sys.stderr if goes_on and is_machine_readable() else sys.stdout):
        print_result(report, report.format_lines())
    if goes_on:
        confirm(f"Deploy {stack} although a rollback may need its data restored?", yes or not is_risky)
        request.based_on = report.based_on if request.based_on is None else request.based_on
        request.digests = {name: image.partition("@")[2] for name, image in report.images.items() if "@" in image}
        return True
    if applies and not report.failure:
        print_notice("nothing was deployed: pass --yes to deploy a release that may be unsafe to roll back")
    if report.failure or is_risky:
        raise typer.Exit(FAILURE_STATUS if report.failure else UNSAFE_STATUS)
    return False


def rehearse(
    client: ApiClient,
    stack: str,
    request: DeployRequest,
    specs: Mapping[str, ServiceSpec],
    check: Sequence[str],
    send_release: SendRelease,
    timeout_s: float | None = None,
) -> RehearsalReport:
    """Rehearse a deploy on a temporary clone. Call it in the main thread. Raises `SwarmletError`."""
    name = f"{REHEARSAL_PREFIX}{stack}-{secrets.token_hex(3)}"
    if len(name) > NAME_CHARACTERS_MAX:
        raise ActionFailed("NameTooLong", f"the name {stack} is too long for a rehearsal's clone: shorten it")
    if check and check[0] not in specs:
        raise ActionFailed("NoService", f"--check begins with a service, and the files have no service {check[0]!r}")
    with _keep_clone(client, stack, name):
        return _Rehearsal(client, stack, name, check, timeout_s).run(request, _list_probes(specs), send_release)


@contextmanager
def _keep_clone(client: ApiClient, stack: str, name: str) -> Iterator[None]:
    def renew() -> None:
        while not has_ended.wait(RENEWAL_S):
            with suppress(SwarmletError):
                client.call(SET_CLONE_LIFETIME, name, body=CloneLifetime(ttl_s=TTL_S))

    has_ended = threading.Event()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a cancelled CI job cleans up like Ctrl-C
    client.call(CLONE_STACK, stack, body=CloneRequest(name=name, ttl_s=TTL_S, has_routes=False))
    threading.Thread(target=renew, name="rehearsal", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
        with suppress(SwarmletError):  # it expires then
            client.call(REMOVE_STACK, name)


class _Rehearsal:
    """One rehearsal on a clone that is being filled."""

    def __init__(self, client: ApiClient, stack: str, name: str, check: Sequence[str], timeout_s: float | None) -> None:
        self._client, self._stack, self._name, self._check, self._timeout_s = client, stack, name, check, timeout_s
        self._progress, self._report = ProgressPrinter(), RehearsalReport(stack=stack)

    def run(self, request: DeployRequest, probes: Sequence[_Probe], send_release: SendRelease) -> RehearsalReport:
        client, report = self._client, self._report
        self._progress.update(f"cloning {self._stack} as {self._name}")
        clone = wait_until_created(client, self._name, self._timeout_s, self._progress)
        report.warnings += clone.warnings
        old_failure = self._wait_until_healthy()
        probes = [] if old_failure else [probe for probe in probes if not self._send(probe)]
        old_code_passes = bool(self._check) and not old_failure and not self._run_check()
        earlier_tasks = {task.id for task in self._list_tasks()}

        self._progress.update("deploying the new release on the clone")
        reply = send_release(partial(client.call, REHEARSE_RELEASE, self._stack, self._name, body=request))
        report.images, report.based_on = reply.images, reply.stack_revision
        report.failure = self._examine(reply.revisions, probes, runs_check=bool(self._check))
        ended = (task for task in self._list_tasks() if task.exit_code == 0 and task.id not in earlier_tasks)
        report.migrations_s = {self._shorten(task.service): task.changed_at - task.created_at for task in ended}
        if old_failure:
            report.warnings.append(f"the current release was not healthy in the clone either: {old_failure}")
            report.rollback_reason = "the current release does not start in isolation"
        if report.failure:
            report.diagnosis = list(self._diagnose())
            return report
        report.checks = [*dict.fromkeys(map(str, probes)), *([" ".join(self._check)] if self._check else [])]
        if clone.lacks_database:
            report.rollback_reason = (
                "the clone's database was EMPTY, so the migrations have not met the real data either"
            )
        elif not old_failure:
            report.rollback, report.rollback_reason = self._try_rollback(probes, runs_check=old_code_passes)
        return report

    def _try_rollback(self, probes: Sequence[_Probe], *, runs_check: bool) -> tuple[RollbackVerdict, str]:
        client, remedy = self._client, "only 'swarmlet stack rollback --with-data' undoes this release"
        preview = client.latest.call(PREVIEW_ROLLBACK, self._name, query=RollbackQuery(to=1))
        if preview.kept_services:
            return RollbackVerdict.UNSAFE, f"{', '.join(preview.kept_services)} may convert its files; {remedy}"
        if not preview.changes_services:
            return RollbackVerdict.SAFE, "the release changes nothing that a clone has"
        self._progress.update("starting the current release on the new data")
        number = client.call(ROLL_BACK_STACK, self._name, body=StackRollbackRequest(to=1)).number
        revisions = wait_until_started(client, self._name, number, self._timeout_s, self._progress).service_revisions
        if failure := self._examine(revisions, probes, runs_check=runs_check):
            return RollbackVerdict.UNSAFE, f"the old code fails on the new data ({failure}); {remedy}"
        tested = "the same checks" if runs_check else "the same requests" if probes else "health checks, and no more"
        advice = "" if runs_check else " (--check can test more)"
        return RollbackVerdict.SAFE, f"the old code starts on the new data and passes {tested}{advice}"

    def _examine(self, revisions: Mapping[str, str], probes: Sequence[_Probe], *, runs_check: bool) -> str:
        """Return the first failure of the clone's present release; empty if there is none."""
        failure = self._wait_until_healthy(revisions) or next(filter(None, map(self._send, probes)), "")
        return failure or (self._run_check() if runs_check else "")

    def _wait_until_healthy(self, revisions: Mapping[str, str] | None = None) -> str:
        poll = partial(self._client.latest.call, GET_STACK, self._name)
        try:
            wait_converged(poll, self._timeout_s, self._progress, revisions)
        except NotConverged as failure:
            return failure.cause
        return ""

    def _send(self, probe: _Probe) -> str:
        """Return why a probe has failed; empty after any response but a server error."""
        with SessionsApi(self._client).forward(f"{self._name}.{probe.service}", probe.port) as forwarder:
            try:
                with closing(http.client.HTTPConnection(*forwarder.address, timeout=PROBE_TIMEOUT_S)) as connection:
                    connection.request("GET", probe.path, headers={"Host": probe.host})
                    status = connection.getresponse().status
            except (OSError, ValueError, http.client.HTTPException):
                return f"{probe} gets no response"
        return f"{probe} returns status {status}" if status >= HTTPStatus.INTERNAL_SERVER_ERROR else ""

    def _run_check(self) -> str:
        service, *command = self._check
        self._progress.update(f"running the check in {service}")
        request = OneOffRequest(command=tuple(command))
        try:
            ended = run_one_off(self._client, f"{self._name}.{service}", request, is_attached=False)
        except SwarmletError as error:
            return f"the check did not run: {error}"
        for line in self._read_redacted_log(ended.task, CHECK_LINES_MAX) if ended.task else ():
            print(line, file=sys.stderr)  # the report may be parsed
        outcome = ended.reason if ended.exit_code is None else f"exit status {ended.exit_code}"
        return "" if ended.exit_code == 0 else f"the check has failed with {outcome}"

    def _diagnose(self) -> Iterator[str]:
        """Yield the diagnosis and the last output of the failed tasks, which go with the clone."""
        with suppress(SwarmletError):
            findings = self._client.call(DIAGNOSE, query=TargetQuery(target=self._name)).findings
            yield from (f"diagnosis: {finding.verdict}" for finding in findings[:1] if finding.cause != "unknown")
        failed = [task for task in self._list_tasks() if task.exit_code or task.restarts or task.health == "unhealthy"]
        for task in failed[:FAILED_TASKS_SHOWN_MAX]:
            for line in self._read_redacted_log(task, LOG_LINES_MAX):
                yield f"{self._shorten(task.service)} | {line}"

    def _read_redacted_log(self, task: TaskView, lines_max: int) -> list[str]:
        """Return a task's last lines, and why any are missing.

        They end up in CI logs and in the output of Git deploys. So they come from the archive, which the task's node
        has redacted: only that node knows all the task's secrets.
        """
        try:
            reply = self._client.call(SEARCH_LOGS, self._name, query=LogSearchQuery(task=task.id, tail=lines_max))
        except SwarmletError as error:
            return [f"(its log can't be read: {error})"]
        lines = [strip_terminal_escapes(line.text) for line in reply.lines]
        return lines + [f"({gap})" for gap in reply.gaps]

    def _list_tasks(self) -> list[TaskView]:
        tasks = self._client.latest.call(LIST_TASKS, query=TasksQuery(stack=self._name, all=True))
        return [task for task in tasks if not task.is_one_off and (task.desired == "run" or task.phase == "exited")]

    def _shorten(self, service: str) -> str:
        return service.removeprefix(f"{self._name}.")


def _list_probes(specs: Mapping[str, ServiceSpec]) -> list[_Probe]:
    probes = []
    for name, spec in specs.items():
        routes = [route for route, policy in spec.served_routes if policy.is_proxied]
        probes += [_Probe(name, route.port, route.host.lstrip("*.") or "localhost", route.path) for route in routes]
        ports = () if owns_file_format(spec) else spec.template.ports
        probes += [_Probe(name, port.target, "localhost", "/") for port in ports if port.protocol == "tcp"]
    return list(dict.fromkeys(probes))[:PROBES_MAX]
