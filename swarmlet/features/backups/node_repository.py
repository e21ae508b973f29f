"""Repositories on the cluster's own nodes: in their volumes directories, or in a directory of the user's choice.

restic speaks its REST protocol to a bridge on loopback, which exists only while the repository is open and requires a
random password. The bridge turns requests into calls over mTLS to the node that stores the files. That node authorizes
every call against the committed state. The files are an ordinary restic repository.

Protocol: https://restic.readthedocs.io/en/stable/100_references.html#rest-backend
"""

import asyncio
import hmac
import os
import re
import secrets
import time
from base64 import b64encode
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web
from msgspec import json
from msgspec.structs import replace

from swarmlet._util import strict_paths
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.calls import REPOSITORY_RPC, Action, FileCall, FileResult, FileValue, SpaceRequest
from swarmlet.features.backups.core.access import find_repository_on_nodes, find_unasked_run, may_access
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.requests import require_repository
from swarmlet.features.backups.core.space import NodeSpace
from swarmlet.features.backups.disk_share import DiskShare, ShareExhausted
from swarmlet.features.volumes.copying import check_space
from swarmlet.model.backups import NODES_URL
from swarmlet.model.ids import NodeId

CHUNK_BYTES = 1 << 20
FILE_BYTES_MAX = 1 << 30
ABANDONED_AFTER_S = 3600.0
READ_ACTIONS = ("list", "stat", "read")
RESTIC_FILE_TYPES = ("data", "index", "keys", "locks", "snapshots")
_NAME = r"[A-Za-z0-9][A-Za-z0-9_.~-]*"
LOCATION_PATTERN = re.compile(rf"{_NAME}/(cluster|volumes/{_NAME}/{_NAME})")
"""Matches the name of a backup repository, followed by the path of one restic repository within it."""
FILE_PATTERN = re.compile(rf"|config|({'|'.join(RESTIC_FILE_TYPES)})/([0-9a-f]{{64}})?")
"""Matches the paths in restic's REST protocol: the root, `config`, `TYPE/` and `TYPE/ID`."""
PASSWORD_MARK_PREFIX = "password-"  # nosec B105
LISTING_TYPE = "application/vnd.x.restic.rest.v2"


class RepositoryServer:
    """Stores the repositories that other nodes send to this one."""

    def __init__(self, directory: Path, consensus: Consensus) -> None:
        self._directory = directory
        self._consensus = consensus
        self._share = DiskShare()

    async def measure(self, request: SpaceRequest) -> NodeSpace:
        """Return the size of a repository on this node, and the state of its disk."""
        if request.repository not in repositories_of(self._consensus.replica.state):
            await self._consensus.read_barrier()
        repository = require_repository(self._consensus.replica.state, request.repository).value
        usual = self._directory / repository.name
        try:
            directory = await asyncio.to_thread(choose_directory, usual, repository.password_id, "list")
            return await asyncio.to_thread(self._share.measure, directory)
        except OSError as error:
            raise BackupFailed(f"{usual}: {error.strerror or error}") from None

    async def serve(self, caller: NodeId, call: FileCall) -> FileResult:
        """Authorize and carry out one call."""
        if call.action in READ_ACTIONS:
            call = replace(call, repository=find_repository_on_nodes(self._consensus.replica.state, call.repository))
        if not self._is_allowed(caller, call):
            # This node's copy of the state may lag behind the caller's assignment, so catch up and check again.
            await self._consensus.read_barrier()
            if not self._is_allowed(caller, call):
                raise BackupFailed("the calling node has no backup or restore that uses this repository")

        # Find the directory. A repository that has moved to S3 or SFTP keeps its older backups at `url_on_nodes`.
        repository = repositories_of(self._consensus.replica.state)[call.repository].value
        has_moved = not repository.is_on_nodes and repository.url_on_nodes
        url = repository.url_on_nodes if has_moved else repository.url
        # The URL is either `NODES_URL`, for this node's own directory, or the path of a directory.
        directory = self._directory / (repository.former_name or repository.name) if url == NODES_URL else Path(url)
        try:
            if url == NODES_URL:
                directory = await asyncio.to_thread(choose_directory, directory, repository.password_id, call.action)
            else:
                is_directory = url.startswith("/") and await asyncio.to_thread(strict_paths.is_dir, directory)
                if not is_directory:
                    raise BackupFailed(f"{url} is not a directory on this node: mount its disk, or create it")
            # Locks and indexes are always taken, since deleting backups needs them.
            adds_data = call.action == "write" and call.file.startswith("data/")
            if adds_data and (run := find_unasked_run(self._consensus.replica.state, call.repository, call.path)):
                await asyncio.to_thread(self._share.admit, directory, call.path, run.id, len(call.content))
            return FileResult(await asyncio.to_thread(apply_file_call, directory, call))
        except OSError as error:
            raise BackupFailed(f"{directory}: {error.strerror or error}") from None

    def _is_allowed(self, caller: NodeId, call: FileCall) -> bool:
        writes = call.action not in READ_ACTIONS
        return may_access(self._consensus.replica.state, caller, call.repository, call.path, writes=writes)


def choose_directory(usual: Path, password_id: str, action: Action) -> Path:
    """Return the directory for a repository on nodes, and mark it with the password's id before the first write.

    The usual one may hold the files of a removed repository of that name, or of its former password. They stay there,
    since they may be somebody's last backups.
    """
    if not password_id:
        return usual  # it is unknown until the repository is set again, and a mark without it would never match
    mark = PASSWORD_MARK_PREFIX + password_id
    marks = {entry.name for entry in usual.glob(f"{PASSWORD_MARK_PREFIX}*")}
    separate = usual.with_name(f"{usual.name}.{password_id}")  # no repository's name has a dot
    if mark in marks:
        return usual
    if marks or strict_paths.is_dir(separate):
        return separate
    # A directory without a mark is new, or was copied here for the restore of a cluster.
    if action in ("create", "write"):
        usual.mkdir(mode=0o700, parents=True, exist_ok=True)
        (usual / mark).touch()
    return usual


def apply_file_call(directory: Path, call: FileCall) -> FileValue:
    """Carry out a file operation in a repository's directory.

    An upload is written to the directory `partial`, and gets its final name only when it is complete and synced.
    """
    is_valid_path = LOCATION_PATTERN.fullmatch(f"{call.repository}/{call.path}") and FILE_PATTERN.fullmatch(call.file)
    file_type, _, name = call.file.partition("/")
    is_directory = not name and file_type != "config"
    needs_directory = call.action in ("create", "list")
    if not is_valid_path or is_directory != needs_directory or not 0 <= call.offset <= FILE_BYTES_MAX:
        raise BackupFailed("the request is malformed")

    root = directory / call.path
    # restic stores each data file in a subdirectory named after the first two characters of its id.
    file = root / file_type / (name[:2] if file_type == "data" else "") / name
    partial_file = root / "partial" / (name or file_type)  # `config` is the only file without a name
    match call.action:
        case "create":
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for subdirectory in RESTIC_FILE_TYPES:
                (root / subdirectory).mkdir(parents=True, exist_ok=True)
            _remove_unused_keys(root)
        case "list":
            if file_type == "locks":  # every backup begins by listing the locks, so clean up on that occasion
                _remove_abandoned(root / "partial")
            entries = filter(strict_paths.is_file, file.rglob("*"))
            return [{"name": entry.name, "size": entry.stat().st_size} for entry in entries]
        case "stat":
            return file.stat().st_size if strict_paths.exists(file) else None
        case "read":
            with file.open("rb") as opened:
                return os.pread(opened.fileno(), min(call.length, CHUNK_BYTES), call.offset)
        case "write":
            # Only data files are refused on a nearly full disk, since pruning must still write locks and indexes.
            if file_type == "data":
                check_space(directory)
            partial_file.parent.mkdir(exist_ok=True)
            with partial_file.open("r+b" if call.offset else "wb") as opened:
                opened.seek(call.offset)
                opened.write(call.content)
        case "commit":
            _commit(partial_file, file, call.length)
        case "delete":
            file.unlink(missing_ok=True)
    return True  # the result of an action that returns no data


def _remove_unused_keys(root: Path) -> None:
    """Delete the key that an interrupted `restic init` has left, beside which restic refuses to begin again.

    restic writes `config` after the key, and everything else after that. Any other file may need the key.
    """
    has_contents = any(list((root / file_type).iterdir()) for file_type in ("data", "index", "snapshots"))
    if has_contents or strict_paths.exists(root / "config"):
        return
    for key in (root / "keys").iterdir():
        key.unlink()


def _commit(partial: Path, file: Path, size_bytes: int) -> None:
    """Durably move a complete upload to its final name. An existing repository's `config` is never replaced."""
    if partial.stat().st_size != size_bytes or (file.name == "config" and strict_paths.exists(file)):
        raise BackupFailed(f"{file.name} is incomplete or exists already")
    file.parent.mkdir(exist_ok=True)
    _sync(partial)
    partial.rename(file)
    _sync(file.parent)
    _sync(file.parent.parent)  # the file's directory may be new too


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _remove_abandoned(directory: Path) -> None:
    """Delete the partial uploads that have not been written to for `ABANDONED_AFTER_S`."""
    for entry in directory.glob("*"):
        # Host clock: it is compared with a file's modification time.
        if time.time() - entry.stat().st_mtime > ABANDONED_AFTER_S:
            entry.unlink(missing_ok=True)


class _Bridge:
    """An HTTP handler for restic's REST protocol, which forwards each request to the node that stores the files."""

    def __init__(self, network: PeerNetwork, node: NodeId, repository: str, path: str) -> None:
        self._network = network
        self._node = node
        self._location = (repository, path)
        self.token = secrets.token_hex(16)
        self.last_error = ""
        self.has_exhausted_share = False

    async def check_node(self) -> None:
        """Fail at once if the node cannot be reached, where restic would retry for minutes."""
        await self._call("stat", "config")

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Authenticate and serve one request from restic. A failed call to the node is saved in `last_error`."""
        expected = b"Basic " + b64encode(f"restic:{self.token}".encode())
        if not hmac.compare_digest(request.headers.get("Authorization", "").encode(errors="replace"), expected):
            return web.Response(status=401)
        try:
            return await self._respond(request, request.path.removeprefix("/"))
        except ConnectionError:  # restic has cancelled the request
            return web.Response(status=400)
        except SwarmletError as error:
            self.last_error = str(error)
            self.has_exhausted_share |= isinstance(error, RemoteError) and error.code == ShareExhausted.__name__
            if request.transport is not None:
                request.transport.abort()  # an error status may be too late, since the response may have begun
            return web.Response(status=502)

    async def _respond(self, request: web.BaseRequest, file: str) -> web.StreamResponse:
        """Translate a request into file operations: upload, create the repository, delete, list or download."""
        if not FILE_PATTERN.fullmatch(file):
            return web.Response(status=404)

        # A POST uploads a file, or creates the repository if it names none.
        if request.method == "POST" and file:
            offset = 0
            while chunk := await _read_chunk(request):
                await self._call("write", file, offset, content=chunk)
                offset += len(chunk)
            await self._call("commit", file, length=offset)
        elif request.method in ("POST", "DELETE"):
            await self._call("create" if request.method == "POST" else "delete", file)
        elif file.endswith("/"):
            return web.Response(body=json.encode(await self._call("list", file)), content_type=LISTING_TYPE)
        else:
            return await self._send_file(request, file)
        return web.Response()

    async def _send_file(self, request: web.BaseRequest, file: str) -> web.StreamResponse:
        """Respond to a GET or HEAD request for a file, or for a byte range of it."""
        if (size_bytes := await self._call("stat", file)) is None:
            return web.Response(status=404)
        offset, end, _ = request.http_range.indices(size_bytes)
        response = web.StreamResponse(status=206 if "Range" in request.headers else 200)
        response.content_length = max(0, end - offset)
        await response.prepare(request)
        while request.method == "GET" and offset < end:
            if not (chunk := await self._call("read", file, offset, end - offset)):
                raise BackupFailed(f"{file} is truncated")
            await response.write(chunk)
            offset += len(chunk)
        return response

    async def _call(self, action: Action, file: str, offset: int = 0, length: int = 0, content: bytes = b"") -> Any:
        call = FileCall(action, *self._location, file, offset, length, content)
        return (await self._network.call(self._node, REPOSITORY_RPC, call)).value


async def _read_chunk(request: web.BaseRequest) -> bytes:
    """Read the next `CHUNK_BYTES` of a request's body, or the rest of it. The result is empty at its end."""
    try:
        return await request.content.readexactly(CHUNK_BYTES)
    except asyncio.IncompleteReadError as end:  # the normal end; an aborted request raises a different error
        return end.partial


@asynccontextmanager
async def open_bridge(network: PeerNetwork, node: NodeId, repository: str, path: str) -> AsyncGenerator[str, None]:
    """Yield a loopback URL at which restic reaches a repository that is stored on a node.

    If a call to that node fails, restic sees only a broken connection. So if the `with` block then fails, the call's
    more informative error is raised in place of restic's.
    """
    bridge = _Bridge(network, node, repository, path)
    runner = web.ServerRunner(web.Server(bridge.handle, access_log=None), shutdown_timeout=1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        await bridge.check_node()
        yield f"rest:http://restic:{bridge.token}@127.0.0.1:{runner.addresses[0][1]}/"
    except SwarmletError:
        if bridge.last_error:
            error_class = ShareExhausted if bridge.has_exhausted_share else BackupFailed
            raise error_class(f"the node that stores the backups: {bridge.last_error}") from None
        raise
    finally:
        await runner.cleanup()
