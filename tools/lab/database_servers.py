"""Real PostgreSQL, MariaDB and MySQL servers on Unix sockets, without containers. They need root.

with start_server("mariadb") as server:
    server.run("CREATE TABLE users (id int PRIMARY KEY)")
    before = await server.profile()
    server.run("DROP TABLE users")
    after = await server.profile(before)
"""

import asyncio
import os
import platform
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from lab import conda_tools
from lab.cluster import eventually
from lab.debian_programs import unpack_programs
from lab.workspace import Workspace, run
from swarmlet._util.channel import Channel, run_all, run_with_background
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, Engine, TablePlan
from swarmlet.features.rehearsals.servers.measuring import profile_server
from swarmlet.node.exec.frames import FrameType, SessionFrame
from swarmlet.node.exec.requests import ExecRequest

SERVERS = ("postgresql", "postgresql11", "mariadb", "mysql5.7", "mysql9")
TIMEOUT_S = 600.0
PASSWORD = "a pass$word"
# The capability lets the server reach its programs in root's cache.
AS_NOBODY = (
    *("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)


@dataclass
class DatabaseServer:
    engine: Engine
    directory: Path
    process: subprocess.Popen[bytes]
    client: tuple[str, ...]
    """The administrator's client. Its next argument is a database."""
    environment: dict[str, str]
    """The variables that the server's container would have."""

    def run(self, sql: str, database: str = "app") -> str:
        """Run statements as the administrator, and return their output."""
        argv = (*self.client, database)
        done = subprocess.run(argv, input=sql.encode(), capture_output=True, timeout=TIMEOUT_S, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr.decode(errors="replace"))
        return done.stdout.decode()

    def reset(self) -> None:
        """Replace the database `app` with an empty one."""
        system_database = "postgres" if self.engine is Engine.POSTGRESQL else "mysql"
        self.run("DROP DATABASE IF EXISTS app; CREATE DATABASE app;", system_database)

    async def profile(self, earlier: Sequence[DatabaseProfile] = ()) -> list[DatabaseProfile]:
        """Profile the server in the same way as an earlier profile."""
        plans = []
        for database in earlier:
            for table in database.tables:
                has_totals = all(column.totals is not None for column in table.columns)
                plans.append(TablePlan(database.name, table.name, table.key, table.sample_divisor, has_totals))
        return await profile_server(self.execute, self.engine, str(self.directory), plans)

    async def execute(self, request: ExecRequest, channel: Channel) -> int:
        """Run a command on this machine, as an exec session would in the server's container."""
        pipe = subprocess.PIPE
        argv = (*AS_NOBODY, *request.command) if request.user else request.command
        environment = {"PATH": os.defpath, **self.environment}
        process = await asyncio.create_subprocess_exec(*argv, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)

        async def feed() -> None:
            assert process.stdin
            while True:
                process.stdin.write(SessionFrame.parse(await channel.receive()).payload)

        async def relay(stream: asyncio.StreamReader | None, frame_type: FrameType) -> None:
            while stream and (chunk := await stream.read(8192)):
                await channel.send(frame_type.frame(chunk))

        try:
            outputs = run_all(relay(process.stdout, FrameType.OUTPUT), relay(process.stderr, FrameType.ERROR_OUTPUT))
            await run_with_background(outputs, feed())
            return await process.wait()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    def stop(self) -> None:
        self.process.send_signal(signal.SIGQUIT if self.engine is Engine.POSTGRESQL else signal.SIGKILL)
        self.process.wait(TIMEOUT_S)


@contextmanager
def start_server(name: str) -> Iterator[DatabaseServer]:
    """Run one of `SERVERS`, with an empty database `app`."""
    with closing(Workspace.create()) as workspace:
        directory = workspace.path / "data"
        directory.mkdir()
        start = _start_postgresql if name.startswith("postgresql") else _start_mysql
        server = start(name, workspace, directory)

        def is_ready() -> bool:
            assert server.process.poll() is None, (workspace.path / "log").read_text()
            with suppress(RuntimeError):
                server.reset()
                return True
            return False

        try:
            eventually("the database server has started", is_ready, 120)
            yield server
        finally:
            server.stop()


def _start_postgresql(name: str, workspace: Workspace, directory: Path) -> DatabaseServer:
    is_debian = name == "postgresql"
    programs = max(Path("/usr/lib/postgresql").glob("*/bin")) if is_debian else conda_tools.install(name).parent
    shutil.chown(directory, "nobody")
    password_file = workspace.path / "password"
    password_file.write_text(PASSWORD)
    options = ("--username=admin", f"--pwfile={password_file}", "--auth=md5", "--encoding=UTF8", "--no-locale")
    run(*AS_NOBODY, f"{programs}/initdb", "--no-sync", *options, str(directory), timeout_s=TIMEOUT_S)
    argv = [*AS_NOBODY, f"{programs}/postgres", f"-D{directory}", f"-k{directory}", "-p5544", "-F", "-h", ""]
    process = workspace.spawn(argv, workspace.path / "log")
    login = (f"PGPASSWORD={PASSWORD}", f"PGHOST={directory}", "PGPORT=5544", "PGUSER=admin")
    client = ("env", *login, f"{programs}/psql", "-XAtq", "-vON_ERROR_STOP=1")
    environment = {"POSTGRES_USER": "admin", "POSTGRES_PASSWORD_FILE": str(password_file)}
    return DatabaseServer(Engine.POSTGRESQL, directory, process, client, environment)


def _start_mysql(name: str, workspace: Workspace, directory: Path) -> DatabaseServer:
    options = ["--no-defaults", "--user=root", f"--datadir={directory}", "--innodb-flush-log-at-trx-commit=0"]
    libraries = ""
    if name == "mariadb":
        base = unpack_programs("usr", *_list_mariadb_packages())
        libraries = ":".join(map(str, base.parent.glob("**/lib/*-linux-gnu")))
        server, program = base / "sbin/mariadbd", base / "bin/mariadb"
        install = (f"{base}/bin/mariadb-install-db", *options, "--skip-test-db", "--force")
    else:
        server = conda_tools.install(name)
        base, program = server.parents[1], server.with_name("mysql")
        install = (str(server), *options, "--initialize-insecure")
    prefix = ("env", f"LD_LIBRARY_PATH={libraries}")
    run(*prefix, *install, f"--basedir={base}", timeout_s=TIMEOUT_S)

    init_file = workspace.path / "init.sql"
    init_file.write_text(f"ALTER USER root@localhost IDENTIFIED BY '{PASSWORD}';\n")
    socket = f"--socket={workspace.path}/socket"
    options += [f"--basedir={base}", f"--init-file={init_file}", "--character-set-server=utf8mb4"]
    options += [socket, "--skip-networking", "--loose-mysqlx=0", "--skip-log-bin"]
    process = workspace.spawn([*prefix, str(server), *options], workspace.path / "log")
    login = (socket, "-uroot", f"-p{PASSWORD}")
    client = (*prefix, str(program), "--no-defaults", *login, "-Nn", "--binary-mode", "--default-character-set=utf8mb4")
    environment = {"MYSQL_ROOT_PASSWORD": PASSWORD, "LD_LIBRARY_PATH": libraries}
    return DatabaseServer(Engine.MYSQL, directory, process, client, environment)


def _list_mariadb_packages() -> list[str]:
    is_bookworm = platform.freedesktop_os_release()["VERSION_CODENAME"] == "bookworm"
    libraries = ["libaio1" if is_bookworm else "libaio1t64", "liburing2", "libnuma1", "libncurses6", "libedit2"]
    return ["mariadb-server-core", "mariadb-client-core", *libraries]
