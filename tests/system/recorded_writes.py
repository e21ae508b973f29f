"""Five databases, each with a client that records the writes that it has seen acknowledged.

A client runs in its database's own container, since all stand-in images have Python and the client libraries.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from lab.cluster import eventually
from tests.system.databases import WITHIN_S, Stack, output

SECOND, ACKNOWLEDGED, STOP = "/second", "/tmp/acknowledged", "/tmp/stop"
WRITER = f"""
import itertools, os, time
with open("{ACKNOWLEDGED}", "a", buffering=1) as record:
    for number in itertools.count(1):
        write(number)
        print(number, file=record)
        if os.path.exists("{STOP}"):
            break
        time.sleep(0.05)
"""
REDO_LOG = rf"[mysqld]\ninnodb_log_group_home_dir={SECOND}\ninnodb_log_file_size=8M\n"
AS_RABBITMQ = "/usr/bin/setpriv --reuid=rabbitmq --regid=rabbitmq --init-groups"
READER = "print(*read())"


class Database(NamedTuple):
    """A Compose service, where it keeps its data, and Python code that defines `write(number)` and `read()`."""

    service: dict[str, Any]
    data: str
    misplaced: str
    """A plausible mount point that misses the data."""
    with_second_volume: dict[str, Any]
    """The keys that make it keep an essential part of its data in `SECOND`."""
    client: str


DATABASES = {
    "postgres": Database(
        {"image": "postgres:17", "environment": {"POSTGRES_PASSWORD": "secret"}},
        "/var/lib/postgresql/data",
        "/var/lib/postgresql",
        {"environment": {"POSTGRES_PASSWORD": "secret", "POSTGRES_INITDB_WALDIR": f"{SECOND}/wal"}},
        """
import psycopg2
connection = psycopg2.connect(host="127.0.0.1", user="postgres", password="secret")
connection.autocommit = True
cursor = connection.cursor()
def write(number):
    cursor.execute("CREATE TABLE IF NOT EXISTS t (n int); INSERT INTO t VALUES (%s)", [number])
def read():
    cursor.execute("SELECT n FROM t")
    return [row[0] for row in cursor]
""",
    ),
    "mariadb": Database(
        {"image": "mariadb:11", "environment": {"MARIADB_ROOT_PASSWORD": "secret", "MARIADB_DATABASE": "shop"}},
        "/var/lib/mysql",
        "/var/lib/mariadb",
        {
            "entrypoint": [
                "sh",
                "-c",
                f"chown mysql {SECOND} && printf '{REDO_LOG}' >/etc/my.cnf && exec start-mariadb mariadbd",
            ],
        },
        """
import subprocess
def sql(statement):
    return subprocess.check_output(["mariadb", "-h127.0.0.1", "-psecret", "--skip-ssl", "-N", "shop", "-e", statement])
sql("SELECT 1")
def write(number):
    sql(f"CREATE TABLE IF NOT EXISTS t (n int); INSERT INTO t VALUES ({number})")
def read():
    return map(int, sql("SELECT n FROM t").split())
""",
    ),
    "redis": Database(
        {"image": "redis:7-alpine", "command": ["redis-server", "--requirepass", "secret"]},
        "/data",
        "/var/lib/redis",
        {
            "working_dir": SECOND,
            "command": ["redis-server", "--requirepass", "secret", "--appendonly", "yes"],
        },
        """
import redis
connection = redis.Redis(password="secret")
connection.ping()
def write(number):
    connection.rpush("t", number)
def read():
    return map(int, connection.lrange("t", 0, -1))
""",
    ),
    "sqlite": Database(
        {"image": "python:3", "command": ["sleep", "infinity"], "init": True, "working_dir": "/srv/data"},
        "/srv/data",
        "/data",
        {},
        f"""
import os, pathlib, sqlite3
connection = sqlite3.connect("shop.db", isolation_level=None)
connection.execute("PRAGMA journal_mode=WAL")
attachments = pathlib.Path("{SECOND}" if os.path.isdir("{SECOND}") else ".")
def write(number):
    (attachments / f"{{number}}.txt").write_text(str(number))
    connection.execute("CREATE TABLE IF NOT EXISTS t (n int)")
    connection.execute("INSERT INTO t VALUES (?)", [number])
def read():
    assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    return [int((attachments / f"{{n}}.txt").read_text()) for (n,) in connection.execute("SELECT n FROM t")]
""",
    ),
    "rabbitmq": Database(
        {"image": "rabbitmq:4-alpine"},
        "/var/lib/rabbitmq",
        "/var/lib/rabbit",
        {
            "entrypoint": ["sh", "-c", f'chown rabbitmq {SECOND} && exec {AS_RABBITMQ} "$$@"', "-"],
            "command": ["rabbitmq-server"],
            "environment": {"RABBITMQ_QUORUM_DIR": f"{SECOND}/quorum"},
        },
        """
import amqp
connection = amqp.Connection("127.0.0.1", confirm_publish=True)
connection.connect()
channel = connection.channel()
channel.queue_declare("t", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
def write(number):
    channel.basic_publish(amqp.Message(str(number), delivery_mode=2), routing_key="t")
def read():
    return [int(message.body) for message in iter(lambda: channel.basic_get("t"), None)]
""",
    ),
}


def run_client(stack: Stack, service: str, database: Database, program: str = "") -> str:
    """Run code after a database's client has connected, waiting for the server if necessary."""
    return stack.shell(service, f"python3 - <<'END'\n{database.client}\n{program}\nEND")


def read_rows(stack: Stack, service: str, database: Database) -> set[int]:
    return set(map(int, run_client(stack, service, database, READER).split()))


@contextmanager
def writing(stack: Stack, service: str, database: Database) -> Iterator[set[int]]:
    """Keep a client writing during a block, and yield the writes that were acknowledged before it."""
    run_client(stack, service, database)
    command, results = ("exec", f"{stack.name}.{service}", "--", "python3", "-c", database.client + WRITER), []
    client = threading.Thread(target=lambda: results.append(stack.cli(*command, check=False)))
    client.start()

    def read_acknowledged() -> set[int]:
        assert not results, output(results[0])
        numbers = set(map(int, stack.shell(service, f"cat {ACKNOWLEDGED} 2>/dev/null || true").split()))
        return numbers if len(numbers) >= 10 else set()

    try:
        yield eventually("writes are acknowledged", read_acknowledged, WITHIN_S, 0.5)
    finally:
        stack.shell(service, f"touch {STOP}")
        client.join()
    assert results[0].returncode == 0, f"the backup has disturbed a client: {output(results[0])}"
