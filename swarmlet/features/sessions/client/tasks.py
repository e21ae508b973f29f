"""Sessions with tasks. A target is a task id, or `STACK.SERVICE` for one of that service's tasks."""

import os
import posixpath
import re
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from weakref import WeakSet

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_TASKS, TasksQuery
from swarmlet.api.endpoint import BodyT, Endpoint
from swarmlet.client.blocking import ApiClient, read_chunks
from swarmlet.client.calls import build_request
from swarmlet.client.session import OpenSession, open_session
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.sessions.client.files import ArchiveExtractor, CopyReport, pack_archive
from swarmlet.features.sessions.client.forwarding import PortForwarder
from swarmlet.features.sessions.endpoints import (
    ATTACH_TO_TASK,
    DEBUG_TASK,
    DOWNLOAD_FROM_TASK,
    DOWNLOAD_SAVED_FILES,
    EXEC_IN_TASK,
    FORWARD_TO_SERVICE,
    FORWARD_TO_TASK,
    SILENT_NODES_HEADER,
    UPLOAD_TO_TASK,
    SavedFilesQuery,
)
from swarmlet.node.exec.frames import SessionFailed
from swarmlet.node.exec.requests import (
    DEFAULT_COPY_BYTES_MAX,
    AttachRequest,
    DebugRequest,
    DownloadRequest,
    ExecRequest,
    ForwardRequest,
    UploadRequest,
)

RUN_OUTPUT_BYTES_MAX = 64 << 20
SLOT_NAME = re.compile(r"([^.]+\.[^.]+)\.([0-9]{1,9})")
"""Matches a task name with a replica index, such as `shop.web.2`."""
ANY_LOCAL_PORT = ("127.0.0.1", 0)


class CommandResult(NamedTuple):
    """The exit code and output of a finished command."""

    exit_code: int
    stdout: bytes
    stderr: bytes


class SessionsApi:
    """Client methods for interactive sessions with tasks: exec, attach, debug, copy and port forwarding."""

    def __init__(self, client: ApiClient) -> None:
        self._client = client
        self._lock = threading.Lock()
        self._sessions = WeakSet[OpenSession]()
        self._is_aborted = False

    def run(self, target: str, command: Sequence[str], stdin: bytes = b"") -> CommandResult:
        """Run a command in a task until it exits, and return its output."""
        stdout = bytearray()
        stderr = bytearray()

        def collect(output: bytearray, data: bytes) -> None:
            output += data
            if len(output) > RUN_OUTPUT_BYTES_MAX:
                raise SessionFailed(
                    f"the command wrote more than {RUN_OUTPUT_BYTES_MAX} bytes: stream its output with `execute`"
                )

        with self.execute(target, ExecRequest(command=tuple(command), stdin=bool(stdin))) as session:
            code = session.communicate([stdin], lambda data: collect(stdout, data), lambda data: collect(stderr, data))
        return CommandResult(code, bytes(stdout), bytes(stderr))

    def execute(self, target: str, request: ExecRequest) -> OpenSession:
        """Start a command in a task and return the session."""
        return self._open(EXEC_IN_TASK, self.resolve_task(target), request)

    def attach(self, target: str, request: AttachRequest) -> OpenSession:
        """Attach to a task's main process."""
        return self._open(ATTACH_TO_TASK, self.resolve_task(target), request)

    def debug(self, target: str, request: DebugRequest) -> OpenSession:
        """Start a debug container alongside a task."""
        return self._open(DEBUG_TASK, self.resolve_task(target), request)

    def connect(self, target: str, port: int, prefer: str = "") -> OpenSession:
        """Open one TCP connection to a port of the target. A service uses the task `prefer` while that is ready."""
        if SLOT_NAME.fullmatch(target):  # `STACK.SERVICE.SLOT`, which names one replica
            target = self.resolve_task(target)
        is_service = "." in target  # a task id has no dot
        endpoint = FORWARD_TO_SERVICE if is_service else FORWARD_TO_TASK
        return self._open(endpoint, target, ForwardRequest(port=port, prefer=prefer))

    def forward(
        self,
        target: str,
        port: int,
        listen: tuple[str, int] = ANY_LOCAL_PORT,
        notify: Callable[[str], object] = lambda _message: None,
    ) -> PortForwarder:
        """Forward a local port to the target.

        `notify` is called from background threads when the forwarder switches tasks or a connection fails.
        """
        # The forwarder gets its own `SessionsApi`, because closing it aborts all sessions of that object.
        return PortForwarder(SessionsApi(self._client), target, port, listen, notify)

    def download(
        self, target: str, source: str, destination: str | Path, size_bytes_max: int = DEFAULT_COPY_BYTES_MAX
    ) -> CopyReport:
        """Copy files out of a task, like `cp -r`. `DIRECTORY/.` copies only the directory's contents."""
        request = DownloadRequest(path=source)
        # As with `cp`, a destination that is a directory receives the copy under the source's own name.
        local_path = Path(destination).resolve()
        if not source.endswith("/.") and (local_path.is_dir() or os.fspath(destination).endswith("/")):
            local_path /= posixpath.basename(posixpath.normpath(source))
        _require_parent(local_path)
        task = self.resolve_task(target)
        with (
            closing(ArchiveExtractor(local_path, size_bytes_max)) as extractor,
            self._open(DOWNLOAD_FROM_TASK, task, request) as session,
        ):
            session.communicate((), extractor.feed)
            return extractor.finish()

    def download_saved(
        self, service: str, source: str, destination: str | Path, size_bytes_max: int = DEFAULT_COPY_BYTES_MAX
    ) -> CopyReport:
        """Copy what a service's replaced containers had at a path, into one directory for each container."""
        local_path = Path(destination).resolve()
        _require_parent(local_path)
        request = build_request(DOWNLOAD_SAVED_FILES, (service,), query=SavedFilesQuery(path=source))
        with (
            closing(ArchiveExtractor(local_path, size_bytes_max)) as extractor,
            self._client.open(request) as (address, response),
        ):
            for node_name in response.headers.get(SILENT_NODES_HEADER, "").split():
                extractor.report.skip((node_name,), "is down, and may have more")
            for chunk in read_chunks(request, address, response):
                extractor.feed(chunk)
            return extractor.finish()

    def upload(
        self, target: str, source: str | Path, destination: str, size_bytes_max: int = DEFAULT_COPY_BYTES_MAX
    ) -> CopyReport:
        """Copy files into a task, like `cp -r`. The task's user owns the copies."""
        if not Path(source).is_file() and not Path(source).is_dir():
            raise ActionFailed(
                "NoSuchFile", f"local file or directory {quote_for_message(str(source))} does not exist: check the path"
            )
        contents_only = posixpath.basename(source) == "."
        report = CopyReport()
        request = UploadRequest(path=destination, contents_only=contents_only, size_bytes_max=size_bytes_max)
        with self._open(UPLOAD_TO_TASK, self.resolve_task(target), request) as session:
            session.communicate(pack_archive(Path(source), report), lambda _output: None)
        return report

    def resolve_task(self, target: str) -> str:
        """Resolve a target to a task id, preferring ready tasks, then running tasks, then the lowest slot."""
        if "." not in target:
            return target  # it is a task id already
        service = target
        slot = None
        if replica := SLOT_NAME.fullmatch(target):
            service = replica[1]
            slot = int(replica[2])

        service_tasks = self._client.call(LIST_TASKS, query=TasksQuery(service=service))
        tasks = [task for task in service_tasks if slot in (None, task.slot)]
        if not tasks:
            if self._client.call(GET_SERVICE, service).is_stopped:
                advice = f"use 'swarmlet run {service} COMMAND', or 'swarmlet start {service}'"
                raise ActionFailed("NoTask", f"{service} is stopped: {advice}")
            raise ActionFailed("NoTask", f"{target} has no task: see 'swarmlet explain {service}'")
        return min(tasks, key=lambda task: (not task.ready, task.phase != "running", task.slot)).id

    def abort(self) -> None:
        """Abort all of this object's sessions, including those being opened. Thread-safe."""
        with self._lock:
            self._is_aborted = True
            for session in self._sessions:
                session.abort()

    def _open(self, endpoint: Endpoint[BodyT], target: str, body: BodyT) -> OpenSession:
        """Open a session and register it, so that `abort` can end it."""
        session = open_session(self._client, endpoint, target, body=body)
        with self._lock:
            if self._is_aborted:
                session.close()
                raise SessionFailed("the session was cancelled")
            self._sessions.add(session)
        return session


def _require_parent(local_path: Path) -> None:
    if not local_path.parent.is_dir():
        directory = quote_for_message(str(local_path.parent))
        raise ActionFailed("NoSuchDirectory", f"local directory {directory} does not exist: create it first")
