"""Run syft and grype in containers, on files in a scratch directory.

They parse hostile images, so their output is untrusted too: only regular files of bounded size are read from it.
"""

import asyncio
import json
import os
import re
import shutil
import stat
from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from hashlib import sha256
from pathlib import Path

from msgspec import Struct

from swarmlet._util.trees import remove_tree
from swarmlet.errors import SwarmletError
from swarmlet.features.scanning.reports import UNSUPPORTED_INVENTORY, parse_report
from swarmlet.model.quantities import format_size
from swarmlet.model.scans import ScanReport

OUTPUT_BYTES_MAX = 128 << 20
FREE_BYTES_MIN = 512 << 20
"""A tool is stopped when less disk space than this is free, because a small layer can unpack to any size."""
DATABASE_BYTES = 2 << 30
"""An unpacked database with its archive and temporary files, and some growth."""
MEMORY_BYTES_MIN = 320 << 20
"""The least memory with which a tool starts."""
HEADROOM_BYTES = 64 << 20
"""A tool's memory limit is the node's free memory minus this margin."""
POLL_S = 0.25
ARCHIVE_SUFFIXES = {b"\x28\xb5\x2f\xfd": ".tar.zst", b"\x1f\x8b": ".tar.gz", b"\xfd7zXZ": ".tar.xz", b"SQLite": ".db"}
"""The file name suffix for each archive format's magic number. grype selects the format by the file's name."""
GRYPE_ENVIRONMENT = {
    "GRYPE_CHECK_FOR_APP_UPDATE": "false",
    "GRYPE_DB_AUTO_UPDATE": "false",
    "GRYPE_DB_CACHE_DIR": "/db",
    "GRYPE_DB_VALIDATE_AGE": "false",  # an old database still finds old vulnerabilities; the status becomes unknown
}
INCOMPATIBLE_OUTPUT = r"unable to migrate|constraint failed|not a v\d+ database|\.go:\d+ \+0x"
"""How grype fails on a database that it has unpacked, including the trace of a panic (anchore/grype#3133)."""
UPGRADE_HINT = "choose a newer release with 'swarmlet cluster settings set scanning.grype_image=IMAGE'"
TOOL_TMP = "/tmp"  # nosec B108 # inside the container


class ScanFailed(SwarmletError):
    """One image or database could not be processed."""


class ScannerUnavailable(SwarmletError):
    """A tool cannot be started at all, so other scans would fail too."""


class DatabaseTooNew(ScanFailed):
    """grype has unpacked a database, but cannot load it."""


class NoRoom(SwarmletError):
    """This node lacks the memory or disk space for any scan. The message is shown after the node's name."""


class UnpackedDatabase(Struct, frozen=True):
    """When a database was built, and a problem or a note if its schema is newer than grype's."""

    built_at: float
    version_problem: str
    version_note: str


class ToolRun(Struct, frozen=True):
    """One run of a tool's image. The mounts map paths in the container to directories of the host."""

    image: str
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    read_only: Mapping[str, Path]
    writable: Mapping[str, Path]
    memory_bytes: int
    """How much memory the node can spare for this run."""


RunTool = Callable[[ToolRun], Awaitable[str]]
"""Runs a tool without a network and returns the end of its output. Raises `ScanFailed` or `ScannerUnavailable`."""


class ScanTools:
    """Runner of syft (lists an image's packages) and grype (finds their vulnerabilities).

    The caller first calls `reset`, then puts the files to process into the directory `input`.
    """

    def __init__(
        self, directory: Path, run: RunTool, syft_image: str, grype_image: str, free_memory: Callable[[], int]
    ) -> None:
        """`free_memory` returns the bytes that are available on this node and that no task has reserved."""
        self._free_memory = free_memory
        self._run_tool = run
        self.syft_image = syft_image
        self.grype_image = grype_image
        self._scratch = directory / "scratch"
        self._databases = directory / "databases"
        self.input = self._scratch / "input"
        self._output = self._scratch / "output"
        self._temporary = self._scratch / "tmp"
        self._tested_database = ""
        """The digest of the database with which grype last passed the self-test in `match`."""

    async def clean(self) -> None:
        """Delete the scratch directory."""
        await asyncio.to_thread(remove_tree, self._scratch)

    async def reset(self) -> None:
        """Create an empty scratch directory."""
        await self.clean()
        for directory in (self.input, self._output, self._temporary):
            await asyncio.to_thread(directory.mkdir, mode=0o700, parents=True)

    async def catalog(self, name: str, digest: str) -> tuple[bytes, bytes]:
        """Return the SBOM of the OCI layout in `input`, as CycloneDX and in syft's own format.

        grype needs syft's format: CycloneDX does not say which files a package owns, so the findings would differ.
        """
        outputs = ("-o", "cyclonedx-json=/output/cyclonedx.json", "-o", "syft-json=/output/syft.json")
        arguments = ("scan", "oci-dir:/input", "--source-name", name, "--source-version", digest, *outputs)
        environment = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_FILE_METADATA_SELECTION": "none"}
        await self._run_monitored(self.syft_image, arguments, environment)
        return await self._read_output("cyclonedx.json"), await self._read_output("syft.json")

    async def match(self, inventory: bytes, database: str, platform: str) -> ScanReport:
        """Return the vulnerabilities of the packages in syft's JSON, according to an unpacked database."""
        # Self-test: grype must report that it cannot check an SBOM of an unknown distribution.
        if self._tested_database != database:
            try:
                self_test_report = await self._match(UNSUPPORTED_INVENTORY, database, platform)
            except ScanFailed:
                await self.remove_database()  # it may be damaged, so unpack it again
                raise
            if not self_test_report.gap:
                raise ScannerUnavailable(
                    f"{self.grype_image} does not report an unsupported distribution, so such an image would seem "
                    "clean: use the default scanning.grype_image"
                )
        # If this run fails, the next call repeats the self-test, which shows whether the database is damaged.
        self._tested_database = ""
        report = await self._match(inventory, database, platform)
        self._tested_database = database
        return report

    async def _match(self, inventory: bytes, database: str, platform: str) -> ScanReport:
        """Run grype once on a package list in syft's format, and parse its report."""
        await asyncio.to_thread((self.input / "syft.json").write_bytes, inventory)
        for name in ("grype.json", "log"):  # grype appends to its log
            await asyncio.to_thread((self._output / name).unlink, missing_ok=True)
        # `parse_report` needs grype's debug log as well as its report.
        environment = {**GRYPE_ENVIRONMENT, "GRYPE_LOG_LEVEL": "debug", "GRYPE_LOG_FILE": "/output/log"}
        arguments = ("sbom:/input/syft.json", "-o", "json=/output/grype.json")
        await self._run_monitored(
            self.grype_image, arguments, environment, read_only={"/db": self._database_path(database)}
        )
        output = await self._read_output("grype.json")
        debug_log = await self._read_output("log")
        try:
            return await asyncio.to_thread(parse_report, inventory, output, debug_log, platform)
        except ValueError as error:
            raise ScanFailed(f"the output of syft or grype has an unknown format: {error}") from error

    async def has_database(self, digest: str) -> bool:
        """Return whether a database is unpacked on this node."""
        return await asyncio.to_thread(self._database_path(digest).exists)

    async def unpack_database(self, archive: Path, digest: str) -> UnpackedDatabase:
        """Unpack and validate an archive in `input`, after `remove_database`."""

        def prepare() -> str:
            """Rename the archive so that its suffix matches its format, and return the new name."""
            with archive.open("rb") as file:
                header = file.read(8)
            suffix = next((suffix for magic, suffix in ARCHIVE_SUFFIXES.items() if header.startswith(magic)), None)
            if suffix is None:
                raise ScanFailed("it is neither a .tar.zst, .tar.gz or .tar.xz archive nor a vulnerability.db")
            return archive.rename(self.input / f"vulnerability{suffix}").name

        name = await asyncio.to_thread(prepare)
        # grype unpacks the archive into the output directory, and then reports the database's age and schema.
        mount = {"/db": self._output}
        too_old = f"{self.grype_image} is too old for the vulnerability database"
        try:
            await self._run_monitored(
                self.grype_image, ("db", "import", f"/input/{name}"), GRYPE_ENVIRONMENT, writable=mount
            )
            status = await self._run_monitored(
                self.grype_image, ("db", "status", "-q", "-o", "json"), GRYPE_ENVIRONMENT, read_only=mount
            )
        except ScanFailed as error:
            if re.search(INCOMPATIBLE_OUTPUT, str(error)):
                raise DatabaseTooNew(f"{too_old}, and cannot load it: {UPGRADE_HINT} ({error})") from error
            raise

        # Compare the database's schema version with the version that this release of grype knows.
        try:
            database_status = json.loads(status)
            # grype writes this file into a directory that is named after the schema's major version.
            import_record = json.loads(await self._read_output("6/import.json"))
            built_at = datetime.fromisoformat(database_status["built"]).timestamp()
            database_schema = _parse_schema(database_status["schemaVersion"])
            known_schema = _parse_schema(import_record["client_version"])
        except (ValueError, KeyError, TypeError) as error:
            raise ScanFailed("grype did not report its age and schema") from error

        known_version = ".".join(map(str, known_schema))
        database_version = ".".join(map(str, database_schema))
        versions = f"it knows schema {known_version}, not {database_version}"
        problem = ""
        note = ""
        # The third number counts compatible additions, and rises about once a month.
        if database_schema[:2] > known_schema[:2]:
            problem = f"{too_old} ({versions}), so findings may be wrong: {UPGRADE_HINT}"
        elif database_schema > known_schema:
            note = (
                f"{self.grype_image} ignores the database's latest additions ({versions}), so it may report "
                f"vulnerabilities that do not apply: {UPGRADE_HINT}"
            )

        def install() -> None:
            self._databases.mkdir(exist_ok=True)
            self._output.rename(self._database_path(digest))

        await asyncio.to_thread(install)
        return UnpackedDatabase(built_at, problem, note)

    async def remove_database(self) -> None:
        """Delete the unpacked database."""
        self._tested_database = ""
        await asyncio.to_thread(remove_tree, self._databases)

    def _database_path(self, digest: str) -> Path:
        """Return the directory of an unpacked database."""
        # The path also depends on grype's image. Another release of grype would try to migrate an existing database,
        # which is mounted read-only.
        return self._databases / sha256(f"{digest} {self.grype_image}".encode()).hexdigest()

    async def _run_monitored(
        self,
        image: str,
        arguments: tuple[str, ...],
        environment: Mapping[str, str],
        read_only: Mapping[str, Path] = {},
        writable: Mapping[str, Path] = {},
    ) -> str:
        """Run a tool with the scratch directories mounted, and return the end of its output."""
        writable = {"/output": self._output, TOOL_TMP: self._temporary, **writable}
        spare_bytes = self._require_memory(MEMORY_BYTES_MIN + HEADROOM_BYTES) - HEADROOM_BYTES
        run = ToolRun(image, arguments, environment, {"/input": self.input, **read_only}, writable, spare_bytes)

        # Watch the disk and the memory while the tool runs. A failed check cancels it.
        tool_task = asyncio.ensure_future(self._run_tool(run))
        try:
            while not tool_task.done():
                await self.check_free_space()
                # Tasks have priority: stop the scan once they have taken half of the headroom that it left them.
                self._require_memory(HEADROOM_BYTES // 2)
                await asyncio.wait([tool_task], timeout=POLL_S)
            return tool_task.result()
        finally:
            tool_task.cancel()
            await asyncio.gather(tool_task, return_exceptions=True)

    async def check_room(self) -> None:
        """Raise `NoRoom` unless this node has the memory to run a tool, and the disk space for a database."""
        self._require_memory(MEMORY_BYTES_MIN + HEADROOM_BYTES)
        await self.reset()
        needed_bytes = FREE_BYTES_MIN + (0 if await asyncio.to_thread(self._databases.exists) else DATABASE_BYTES)
        if (await asyncio.to_thread(shutil.disk_usage, self._scratch)).free < needed_bytes:
            raise NoRoom(f"has less than {format_size(needed_bytes)} free in images.dir: free some space")

    async def check_free_space(self, extra_bytes: int = 0) -> None:
        """Raise `ScanFailed` if the scratch directory's disk is nearly full, or would be with `extra_bytes` more."""
        needed_bytes = FREE_BYTES_MIN + extra_bytes
        if (await asyncio.to_thread(shutil.disk_usage, self._scratch)).free < needed_bytes:
            raise ScanFailed(f"less than {format_size(needed_bytes)} were left in {self._scratch}: free some space")

    def _require_memory(self, needed_bytes: int) -> int:
        """Return the free memory in bytes, or raise `NoRoom` if it is less than needed."""
        if (free_bytes := self._free_memory()) < needed_bytes:
            # The message always names what a scan needs in order to start, even if less was checked for.
            shortage = f"{format_size(MEMORY_BYTES_MIN + HEADROOM_BYTES)} of memory that tasks neither use nor reserve"
            raise NoRoom(f"lacks {shortage}: lower their reservations, or add memory")
        return free_bytes

    async def _read_output(self, name: str) -> bytes:
        """Read a file that a tool has written. Raises `ScanFailed` unless it is a regular file of bounded size."""

        def read() -> bytes:
            # A link could lead to any file of the host, and a FIFO would block.
            descriptor = os.open(self._output / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with os.fdopen(descriptor, "rb") as file:
                status = os.fstat(descriptor)
                if not stat.S_ISREG(status.st_mode) or status.st_size > OUTPUT_BYTES_MAX:
                    raise ScanFailed(f"the scanner's {name} is not a file of at most {format_size(OUTPUT_BYTES_MAX)}")
                return file.read(OUTPUT_BYTES_MAX)

        return await asyncio.to_thread(read)


def _parse_schema(version: str) -> list[int]:
    """Parse a version such as `v6.1.0` into its major, minor and patch numbers."""
    return [int(number) for number in re.findall(r"\d{1,6}", version)[:3]]
