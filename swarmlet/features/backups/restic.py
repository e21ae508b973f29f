"""Running restic on one restic repository.

- Passwords and keys reach restic in its environment or in private files, never in its arguments.
- A snapshot is a backup only once it has the tag `complete`. restic also saves a snapshot of a cut-off standard input,
  or of a directory with unreadable files, so the tag is added after everything has succeeded.
- A restic that is stopped early gets the time to remove its lock, which would keep other hosts from the repository.
- Since 0.17, restic retries even a wrong key for 15 minutes. So until a repository has served one command, restic is
  stopped as soon as a request has failed twice. Later it may retry, which lets a long transfer survive an outage.
- Another node controls the files of a repository that it stores, so restic reads those without root and with bounded
  memory.
- restic reaches an S3 server through the outbound guard, and ssh gets an SFTP server's checked address, not its name.
- Backups and restores of a volume's files run in the volume helper, with `Restic.environment` and `Restic.files`.
"""

import asyncio
import json
import os
import re
import shutil
import socket
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from subprocess import PIPE
from typing import NamedTuple
from urllib.parse import urlsplit

from yarl import URL

from swarmlet._util import strict_paths
from swarmlet._util.child_process import ChildProcess, start_child
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.dumps import Producer, Write
from swarmlet.model.backups import RepositoryAccess
from swarmlet.model.redaction import Redactor, list_credentials
from swarmlet.outbound.errors import ConnectionFailed
from swarmlet.outbound.guard import Guard, open_guard
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import check_before_proxy
from swarmlet.outbound.ssh import pin_ssh_server

COMPLETE = "complete"
"""The tag that marks a restic snapshot as a finished backup."""
QUICK_TIMEOUT_S = 300.0
LONG_TIMEOUT_S = 12 * 3600.0
STALL_TIMEOUT_S = 900.0
"""A streaming command is aborted if it transfers nothing for this long."""
CHUNK_BYTES = 256 << 10
ERROR_BYTES_MAX = 4096
LISTING_BYTES_MAX = 16 << 20
LOCKS_INSPECTED_MAX = 20
UNLOCK_TIMEOUT_S = 10.0
"""How long an interrupted restic may take to remove its lock before it is killed."""
INIT_GRACE_S = 10.0
"""How long a cancelled `restic init` may go on."""
LEFTOVER_KEY = "repository already contains keys"
RETRY_NOTICE = re.compile(r"(?P<request>.*) returned error, retrying after \S+ (?P<cause>.*)")
OPENING_COMMANDS = ("list", "snapshots", "init")
"""The short commands with which the work on a repository begins."""
MISSING_REPOSITORY = "Is there a repository at the following location?"
ABSENCE = re.compile(r"(?i)(key|bucket|file|repository|config/>) (does not exist|not found)|no such file")
"""The causes that mean that the storage has responded, and has no repository."""
WRONG_PASSWORD = "wrong password or no key found"  # nosec B105 # restic's error
DAMAGED_FILE = "invalid data returned"
"""restic's error for a file whose content does not match its name."""
SSH_OPTIONS = (
    "-F /dev/null -o BatchMode=yes -o StrictHostKeyChecking=yes -o IdentitiesOnly=yes -o ServerAliveInterval=15"
)
SSH_LOG = "ssh.log"
SSH_LOG_LINES = 2
SHORT_ID_CHARS = 8
PRIVATE_TMP = "/dev/shm"  # nosec B108 # in memory, and only used through mkdtemp
RESTIC_UID = 65_522
"""Neither Debian nor systemd assigns this number to an account (https://systemd.io/UIDS-GIDS)."""
MEMORY_BYTES_MIN = 1 << 30
PasswordFinder = Callable[[], Awaitable[str]]


class _InputClosed(Exception):
    """restic has exited before the end of its input."""


class RepositoryNotFound(BackupFailed):
    """restic has found no repository. It reports the same error if it cannot reach the storage."""

    @property
    def is_certain(self) -> bool:
        """Whether the storage itself has said so."""
        return ABSENCE.search(str(self)) is not None


class WrongPassword(BackupFailed):
    """The password opens none of the repository's keys."""


class RepositoryLocked(BackupFailed):
    """Another host holds a lock, which ends by itself unless that host still uses the repository."""


class _Lock(NamedTuple):
    host: str
    is_exclusive: bool


class _ErrorOutput:
    """The end of what a restic has printed on its standard error."""

    def __init__(self) -> None:
        self._content = b""

    def add(self, chunk: bytes) -> None:
        """Append the next chunk."""
        self._content = (self._content + chunk)[-ERROR_BYTES_MAX:]

    def describe(self) -> str:
        """Return the output without the notices about retries, unless restic has printed nothing else."""
        lines = self._content.decode(errors="replace").splitlines()
        final_lines = [line for line in lines if not RETRY_NOTICE.match(line)] or lines
        return " ".join(final_lines).strip()

    def find_refusal(self) -> str:
        """Return the error of the last request that has failed more than once, or an empty string."""
        *complete_lines, _rest = self._content.decode(errors="replace").split("\n")
        failed_requests = set[str]()
        refusal = ""
        for notice in filter(None, map(RETRY_NOTICE.match, complete_lines)):
            if notice["request"] in failed_requests:
                refusal = notice["cause"]
            failed_requests.add(notice["request"])
        return refusal


class Snapshot(NamedTuple):
    """A restic snapshot."""

    id: str
    created_at: float
    host: str
    tags: tuple[str, ...]

    def value_of(self, key: str) -> str:
        """Return the value of the tag `KEY=VALUE`, or an empty string."""
        for tag in self.tags:
            if tag.startswith(f"{key}="):
                return tag.partition("=")[2]
        return ""


class Restic:
    """An opened restic repository. All methods raise `BackupFailed`."""

    def __init__(self, access: RepositoryAccess, directory: Path, guard: Guard | None, host_key_alias: str) -> None:
        """Prepare restic's environment. Callers use `open_restic` instead.

        An S3 repository needs `guard`, a local proxy that enforces the cluster's rules for outbound connections. An
        SFTP repository needs `host_key_alias`, the server's name in `known_hosts`.
        """
        proxy = guard.format_url("socks5") if guard else ""
        variables = {
            "RESTIC_REPOSITORY": access.url,
            "RESTIC_PASSWORD": access.password,
            "RESTIC_PROGRESS_FPS": "0.1",  # one progress line every 10 s
            "AWS_ACCESS_KEY_ID": access.access_key,
            "AWS_SECRET_ACCESS_KEY": access.secret_key,
            "AWS_DEFAULT_REGION": access.region,
            "HTTP_PROXY": proxy,
            "HTTPS_PROXY": proxy,
            "GOMAXPROCS": "2",  # leaves CPU for the services
        }
        files = {"ca": access.ca, "ssh_key": access.ssh_key, "known_hosts": access.known_hosts}
        files["host_key_alias"] = host_key_alias
        self.environment = {name: value for name, value in variables.items() if value}
        self.files = {name: content.rstrip() + "\n" for name, content in files.items() if content}
        """The contents of the credential files that restic and ssh read, by file name."""
        self.helper_options = ("--cacert=/run/ca",) if access.ca else ()
        """Extra options for a restic that runs in the sandboxed volume helper, which has `files` under /run."""
        self._access = access
        self._directory = directory
        self._guard = guard
        self._host_key_alias = host_key_alias
        self._find_other_password: PasswordFinder | None = None
        self._has_been_served = False
        """Whether a command has succeeded."""

    def fall_back_to(self, find_password: PasswordFinder) -> None:
        """Continue with another password if the repository rejects the present one.

        Only `run` can repeat its command, so call `is_initialized` before a stream or the volume helper starts.
        """
        self._find_other_password = find_password

    async def is_initialized(self) -> bool:
        """Check the credentials and the password without writing, and return whether there is a repository."""
        try:
            await self._list_locks()
        except RepositoryNotFound as error:
            if not error.is_certain:
                raise
            return False
        return True

    async def probe(self) -> None:
        """Return once the storage has responded, whatever it holds. This may run beside another command."""
        try:
            async with self._start(("list", "locks", "--no-lock"), QUICK_TIMEOUT_S, is_probe=True) as (process, _):
                await _read_bounded(process.stdout, ERROR_BYTES_MAX)
        except WrongPassword:
            pass
        except RepositoryNotFound as error:
            if not error.is_certain:
                raise

    async def ensure_exists(self) -> list[str]:
        """Check the credentials and the password, or create the repository if it is new. Return its locks."""
        try:
            return await self._list_locks()
        except RepositoryNotFound:
            await self._initialize()
            return []

    async def _initialize(self) -> None:
        """Create the repository. That is safe even if the storage was only unreachable: restic refuses to overwrite.

        restic cannot use or create a repository in which it was interrupted between its key and its `config`. A node
        deletes such a key. On S3 and SFTP nobody does, so a cancellation first gives restic the time to finish.
        """
        creation = asyncio.create_task(self.run("init"))
        try:
            await asyncio.shield(creation)
        except asyncio.CancelledError:
            try:
                await asyncio.wait([creation], timeout=0 if self.is_stored_by_node else INIT_GRACE_S)
            finally:
                creation.cancel()
                await asyncio.gather(creation, return_exceptions=True)
            raise
        except BackupFailed as error:
            if LEFTOVER_KEY not in str(error):
                raise
            remedy = "If its directory `data` has no files, its creation was interrupted: delete its directory `keys`"
            raise BackupFailed(f"{error}. {remedy}") from None

    async def prepare(self, *, is_exclusive: bool = True) -> None:
        """Create the repository if it is new, and remove the locks that interrupted runs have left.

        Without `is_exclusive` the caller only adds data, which the lock of another host's backup does not prevent. A
        host that dies during a backup leaves such a lock behind.
        """
        locks = await self.ensure_exists()
        if locks:
            await self.run("unlock")  # removes the locks that were not refreshed for 30 minutes
            await self._remove_own_locks(is_exclusive=is_exclusive)

    async def list_snapshots(self) -> list[Snapshot]:
        """List all snapshots, including incomplete ones, oldest first."""
        output = await self.run("snapshots", "--json", "--no-lock")
        snapshots = []
        for fields in json.loads(output) or ():
            snapshot = Snapshot(
                id=fields["id"][:SHORT_ID_CHARS],
                created_at=datetime.fromisoformat(fields["time"]).timestamp(),
                host=fields.get("hostname", ""),
                tags=tuple(fields.get("tags") or ()),
            )
            snapshots.append(snapshot)
        return sorted(snapshots, key=lambda snapshot: snapshot.created_at)

    async def store_stream(self, name: str, host: str, produce: Producer) -> tuple[str, int]:
        """Store a stream as one file, and return the snapshot's id and the size. It is not marked as complete."""
        loop = asyncio.get_running_loop()
        sent_bytes = 0
        snapshot = ""
        stored_bytes = 0
        arguments = ("backup", "--json", "--quiet", "--stdin", f"--stdin-filename={name}", f"--host={host}")
        # `produce` calls `write` with each chunk, which counts the bytes and postpones the stall timeout. At the end,
        # that count must equal the size that restic reports.
        async with self._start(arguments, STALL_TIMEOUT_S) as (process, deadline):
            stdin = process.stdin
            stdout = process.stdout

            async def write(chunk: bytes) -> None:
                nonlocal sent_bytes
                try:
                    stdin.write(chunk)
                    await stdin.drain()
                except (ConnectionError, RuntimeError):  # uvloop raises RuntimeError for a closed pipe
                    raise _InputClosed from None
                sent_bytes += len(chunk)
                deadline.reschedule(loop.time() + STALL_TIMEOUT_S)

            with suppress(_InputClosed):  # restic's exit status gives the reason
                await produce(write)
                stdin.close()
                snapshot, stored_bytes = await read_summary(partial(stdout.read, CHUNK_BYTES))

        if not sent_bytes:
            raise BackupFailed("the dump is empty")
        if not snapshot or stored_bytes != sent_bytes:
            raise BackupFailed(f"restic stored {stored_bytes} of {sent_bytes} bytes")
        return snapshot, sent_bytes

    async def read_stream(self, snapshot: str, name: str, write: Write) -> None:
        """Pass the file that `store_stream` stored to `write`. It is complete only if this returns."""
        loop = asyncio.get_running_loop()
        async with self._start(("dump", "--no-lock", snapshot, f"/{name}"), STALL_TIMEOUT_S) as (process, deadline):
            while chunk := await process.stdout.read(CHUNK_BYTES):
                deadline.reschedule(None)  # a slow `write` is not restic's stall, and has its own deadline
                await write(chunk)
                deadline.reschedule(loop.time() + STALL_TIMEOUT_S)

    async def mark_complete(self, snapshot: str, *tags: str) -> None:
        """Tag a snapshot as a finished backup. restic gives a snapshot a new id when its tags change."""
        # restic would ask for an exclusive lock, although only this run knows the snapshot.
        await self.run("tag", "--no-lock", *(f"--add={tag}" for tag in (COMPLETE, *tags)), snapshot)

    async def copy_from(self, source: "Restic", snapshot: str) -> None:
        """Copy a snapshot with its tags from another repository on a node. The copy gets a new id.

        restic exits with 0 if it does not find the snapshot, so look for the copy afterwards.
        """
        variables = {"RESTIC_FROM_REPOSITORY": source._access.url, "RESTIC_FROM_PASSWORD": source._access.password}
        try:
            async with self._start(("copy", "--quiet", snapshot), LONG_TIMEOUT_S, variables) as (process, _):
                await _read_bounded(process.stdout, ERROR_BYTES_MAX)
        except BackupFailed as error:
            raise BackupFailed(source._redact(str(error))) from None

    async def check(self) -> None:
        """Check that the repository has all the files that its snapshots refer to, without reading their data."""
        await self.run("check", "--no-lock", "--quiet", timeout_s=LONG_TIMEOUT_S)

    async def can_restore_sparse_files(self) -> bool:
        """Return whether this version of restic has `restore --sparse`, which came in 0.15."""
        return b"--sparse" in await self.run("restore", "--help")

    async def forget(self, snapshots: Collection[str]) -> None:
        """Delete snapshots, and all data that no snapshot refers to."""
        if snapshots:
            await self.run("forget", "--quiet", *sorted(snapshots), timeout_s=LONG_TIMEOUT_S)
        try:
            await self.run("prune", "--quiet", timeout_s=LONG_TIMEOUT_S)
        except BackupFailed:
            # Repacking needs free space. In a full repository, delete only the packs that are entirely unused.
            await self.run("prune", "--quiet", "--max-repack-size=0", timeout_s=LONG_TIMEOUT_S)

    async def delete_incomplete(self) -> None:
        """Delete the snapshots and the data of unfinished backups, without needing any free space."""
        await self.prepare()
        if ids := [snapshot.id for snapshot in await self.list_snapshots() if COMPLETE not in snapshot.tags]:
            await self.run("forget", "--quiet", *ids, timeout_s=LONG_TIMEOUT_S)
        await self.run("prune", "--quiet", "--max-repack-size=0", timeout_s=LONG_TIMEOUT_S)

    async def run(self, *arguments: str, timeout_s: float = QUICK_TIMEOUT_S) -> bytes:
        """Run a command that takes no input, and return its output."""
        try:
            return await self._run_once(arguments, timeout_s)
        except WrongPassword:
            find_password = self._find_other_password
            if find_password is None:
                raise
        password = await find_password()
        self._find_other_password = None
        self._access = self._access.model_copy(update={"password": password})
        self.environment["RESTIC_PASSWORD"] = password
        return await self._run_once(arguments, timeout_s)

    async def _run_once(self, arguments: Sequence[str], timeout_s: float) -> bytes:
        async with self._start(arguments, timeout_s) as (process, _):
            output = await _read_bounded(process.stdout, LISTING_BYTES_MAX)
        if len(output) >= LISTING_BYTES_MAX:  # a truncated listing must not be taken as complete
            raise BackupFailed(f"the output of restic {arguments[0]} has more than {LISTING_BYTES_MAX} bytes")
        return output

    @asynccontextmanager
    async def unlock_on_error(self, interrupt: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        """Let a running restic remove its lock if the block fails or is cancelled. Killing it would leave the lock.

        Args:
            interrupt: Sends SIGINT to that restic, and waits for its exit.
        """
        try:
            yield
        except BaseException:
            # A node that stores a repository refuses the writes of a run that has ended, and the next run unlocks it.
            if not self.is_stored_by_node:
                with suppress(TimeoutError):
                    async with asyncio.timeout(UNLOCK_TIMEOUT_S):
                        await interrupt()
            raise

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn the failure of a restic that runs in the volume helper into a `BackupFailed` without credentials."""
        try:
            yield
        except TimeoutError:
            raise BackupFailed("restic made no progress") from None
        except SwarmletError as error:
            raise BackupFailed(self._redact(self._add_connection_failure(str(error)))) from None

    @property
    def is_stored_by_node(self) -> bool:
        """Whether the repository is on a node of the cluster, and not on S3 or SFTP."""
        return self._access.url.startswith("rest:")

    def _add_connection_failure(self, message: str) -> str:
        """Prefix a message with the reason why the outbound proxy could not connect, which restic does not learn."""
        if self._guard is None or self._guard.failure is None:
            return message
        return f"the server cannot be used, because {self._guard.failure}. {message}"

    def _redact(self, message: str) -> str:
        """Remove the repository's credentials from a message."""
        access = self._access
        # The URL of a repository on a node contains a token, which restic may also quote outside the URL.
        return Redactor([access.password, access.secret_key, *list_credentials(access.url)]).redact(message)

    async def _list_locks(self) -> list[str]:
        return (await self.run("list", "locks", "--no-lock", "--quiet")).decode().split()

    async def _remove_own_locks(self, *, is_exclusive: bool) -> None:
        """Remove the locks that this host's interrupted runs have left. Raises if another host's lock is in the way.

        restic detects stale locks by process id, which is meaningless across reboots and PID namespaces.
        """
        ids = (await self._list_locks())[:LOCKS_INSPECTED_MAX]
        # On S3 or SFTP, an earlier run may still be writing from another host, so each lock's host is checked.
        # A node that stores a repository (`rest:`) rejects writes from earlier runs, so all its locks are stale.
        locks = [] if self.is_stored_by_node else [await self._read_lock(id_) for id_ in ids]
        other_hosts = {lock.host for lock in locks if lock} - {socket.gethostname()}
        if other_hosts:
            # restic can only remove all locks at once, and refuses to work beside a damaged one.
            if is_exclusive or any(lock is None or lock.is_exclusive for lock in locks):
                host = min(other_hosts)
                raise RepositoryLocked(
                    f"host {host} has locked the repository; an abandoned lock ends after 30 minutes"
                )
        elif ids:
            await self.run("unlock", "--remove-all")

    async def _read_lock(self, id_: str) -> _Lock | None:
        """Return a lock, or None if its file is damaged, as after a power cut at the storage."""
        try:
            output = await self.run("cat", "lock", "--no-lock", "--quiet", id_)
        except BackupFailed as error:
            # restic never removes such a lock by itself. After any other error, the lock may be in use.
            if DAMAGED_FILE in str(error):
                return None
            raise
        fields = json.loads(output)
        return _Lock(str(fields.get("hostname")), bool(fields.get("exclusive")))

    def _build_sandbox_prefix(self) -> list[str]:
        """Return the command prefix that restricts restic's privileges, and kills restic if the agent dies."""
        setpriv = ["setpriv", "--pdeathsig", "KILL", "--no-new-privs"]
        if not self.is_stored_by_node:
            return setpriv

        # Another node controls the files of a `rest:` repository, so read them without root and with limited memory.
        if os.geteuid() == 0:
            setpriv += [f"--reuid={RESTIC_UID}", f"--regid={RESTIC_UID}", "--clear-groups"]
        host_memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        memory_bytes = max(MEMORY_BYTES_MIN, host_memory_bytes // 2)
        # Should the host run out of memory first, the kernel ends restic rather than the agent.
        return ["choom", "-n", "1000", "--", "prlimit", f"--data={memory_bytes}", *setpriv]

    def _options(self) -> list[str]:
        """Return restic's global options, including the CA file for S3 and the ssh command for SFTP."""
        access = self._access
        directory = self._directory
        options = ["--no-cache"]
        if access.ca:
            options.append(f"--cacert={directory}/ca")
        if access.url.startswith("sftp://"):
            ssh_arguments = f"-i {directory}/ssh_key -o UserKnownHostsFile={directory}/known_hosts"
            ssh_arguments += f" -o HostKeyAlias={self._host_key_alias}"
            ssh_arguments += f" -E {directory}/{SSH_LOG}"  # restic may exit before it has passed on ssh's stderr
            server = access.url.removeprefix("sftp://").partition("/")[0]
            options.append(f"--option=sftp.command=ssh {SSH_OPTIONS} {ssh_arguments} -s ssh://{server} sftp")
        return options

    def _take_ssh_errors(self) -> bytes:
        """Return the last lines that ssh has logged, and clear its log."""
        log = self._directory / SSH_LOG
        if not (self._access.ssh_key and strict_paths.exists(log)):
            return b""
        lines = log.read_bytes()[-ERROR_BYTES_MAX:].splitlines(keepends=True)
        log.unlink()
        return b"".join(lines[-SSH_LOG_LINES:])

    @asynccontextmanager
    async def _start(
        self,
        arguments: Sequence[str],
        timeout_s: float,
        variables: Mapping[str, str] | None = None,
        *,
        is_probe: bool = False,
    ) -> AsyncIterator[tuple[ChildProcess, asyncio.Timeout]]:
        """Start restic, and check its exit status when the block ends. If the block fails, restic is stopped."""
        command = f"restic {arguments[0]}"
        if shutil.which("restic") is None:
            raise BackupFailed("restic is not installed: run 'apt-get install restic' on every node")

        self._take_ssh_errors()  # discard the log of an earlier command
        argv = (*self._build_sandbox_prefix(), "restic", *self._options(), *arguments)
        environment = {"PATH": os.environ.get("PATH", os.defpath), **self.environment, **(variables or {})}
        may_retry = not is_probe and (self._has_been_served or arguments[0] not in OPENING_COMMANDS)
        errors = _ErrorOutput()
        deadline = asyncio.timeout(timeout_s)

        async def read_errors(stream: asyncio.StreamReader) -> None:
            while chunk := await stream.read(CHUNK_BYTES):
                errors.add(chunk)
                if not may_retry and errors.find_refusal() and not deadline.expired():
                    deadline.reschedule(asyncio.get_running_loop().time())

        async with start_child(argv, env=environment, stdin=PIPE, stdout=PIPE, stderr=PIPE) as process:
            unlocking = nullcontext() if "--no-lock" in arguments else self.unlock_on_error(process.interrupt)
            try:
                async with unlocking, deadline:
                    error_reader = asyncio.create_task(read_errors(process.stderr))
                    try:
                        yield process, deadline
                        if status := await process.wait():
                            await error_reader
                            raise self._build_failure(command, errors.describe() or f"exit status {status}")
                    finally:
                        error_reader.cancel()
            except TimeoutError:
                refusal = errors.find_refusal()
                if refusal and not may_retry:
                    raise self._build_failure(command, refusal, is_opening=True) from None
                cause = f"; its last error was: {escape_unprintable(self._redact(refusal))}" if refusal else ""
                raise BackupFailed(f"{command} made no progress for {timeout_s:g} s{cause}") from None
        self._has_been_served = True

    def _build_failure(self, command: str, message: str, *, is_opening: bool = False) -> BackupFailed:
        """Build the error for a restic that has failed, without credentials."""
        ssh_errors = self._take_ssh_errors().decode(errors="replace")
        # restic asks its question after any error in opening a repository, and then repeats the URL.
        message, question, _url = message.partition(MISSING_REPOSITORY)
        cause = self._add_connection_failure(" ".join(f"{ssh_errors} {message}".split()))
        error_class = BackupFailed
        if question or (is_opening and ABSENCE.search(cause)):
            error_class = RepositoryNotFound
        elif WRONG_PASSWORD in cause:
            error_class = WrongPassword
        return error_class(f"{command} failed: {escape_unprintable(self._redact(cause))}")


def locate(access: RepositoryAccess, path: str) -> RepositoryAccess:
    """Return a copy of `access` whose URL names the restic repository at `path` within the backup repository."""
    return access.model_copy(update={"url": f"{access.url}/{path}"})


@asynccontextmanager
async def open_restic(outbound: OutboundRules, access: RepositoryAccess) -> AsyncGenerator[Restic, None]:
    """Open the restic repository at `access.url`, which must be a URL or path that restic understands.

    Raises:
        BackupFailed: If the outbound rules refuse its server, or an SFTP server cannot be found.
    """
    async with AsyncExitStack() as cleanup:
        directory = Path()  # a placeholder, unless there are credential files to write
        if access.ca or access.ssh_key:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="swarmlet-", dir=PRIVATE_TMP)))
        try:
            guard = await _start_s3_guard(outbound, access.url, cleanup) if access.url.startswith("s3:") else None
            url, host_key_alias = await _pin_sftp_server(outbound, access.url)
        except ConnectionFailed as error:
            raise BackupFailed(f"the server cannot be used, because {error}") from error
        except ValueError as error:
            raise BackupFailed("the server's address is malformed") from error

        restic = Restic(access.model_copy(update={"url": url}), directory, guard, host_key_alias)
        for name, content in restic.files.items():
            (directory / name).touch(mode=0o600)
            (directory / name).write_text(content)
        yield restic


async def _start_s3_guard(outbound: OutboundRules, url: str, cleanup: AsyncExitStack) -> Guard:
    """Start the local proxy that enforces the outbound rules for restic's connections to an S3 server."""
    location = url.removeprefix("s3:")
    server = URL(location if "://" in location else f"https://{location}")
    # Go programs such as restic bypass the proxy for `localhost` and loopback addresses, so check the server here too.
    host = "127.0.0.1" if server.host == "localhost" else server.host or ""
    await check_before_proxy(outbound, server.with_host(host))
    return await cleanup.enter_async_context(open_guard(outbound, server.scheme))


async def _pin_sftp_server(outbound: OutboundRules, url: str) -> tuple[str, str]:
    """Resolve an SFTP server's name to an address that the outbound rules allow.

    Returns the URL with that address, and the server's name in `known_hosts`. Other URLs are returned unchanged.
    """
    if not url.startswith("sftp://"):
        return url, ""
    authority, _, path = url.removeprefix("sftp://").partition("/")
    parts = urlsplit(f"//{authority}")
    server = await pin_ssh_server(outbound, parts.hostname or "", parts.port)
    return f"sftp://{parts.username}@{server.address}/{path}", server.host_key_alias


async def read_summary(read: Callable[[], Awaitable[bytes]]) -> tuple[str, int]:
    """Read the output of `restic backup --json`, and return the snapshot's id, if there is one, and its size."""
    # The summary is at the end of the output, after any number of progress lines.
    tail = b""
    while chunk := await asyncio.wait_for(read(), STALL_TIMEOUT_S):
        tail = (tail + chunk)[-ERROR_BYTES_MAX:]
    for line in reversed(tail.splitlines()):
        if b'"message_type":"summary"' in line:
            json_start = line.index(b"{")
            summary = json.loads(line[json_start:])
            return summary.get("snapshot_id", ""), summary["total_bytes_processed"]
    return "", 0


async def _read_bounded(stream: asyncio.StreamReader, size_bytes_max: int) -> bytes:
    """Read a stream to its end, and return its last bytes."""
    content = bytearray()
    while chunk := await stream.read(CHUNK_BYTES):
        content += chunk
        del content[: max(0, len(content) - size_bytes_max)]
    return bytes(content)
