"""The databases that swarmlet recognizes, in order to flush and dump them and to warn if they are unprotected."""

import re
import shlex
from contextlib import suppress
from enum import StrEnum
from itertools import pairwise

from swarmlet.model.spec import ServiceSpec, TaskTemplate


class DatabaseKind(StrEnum):
    """A family of database servers that have the same tools and files."""

    POSTGRES = "postgres"
    MYSQL = "mysql"
    REDIS = "redis"
    MONGODB = "mongodb"
    RABBITMQ = "rabbitmq"


_IMAGES = {
    DatabaseKind.POSTGRES: ("postgres", "postgresql", "postgis", "pgvector", "timescaledb"),
    DatabaseKind.MYSQL: ("mysql", "mariadb", "percona"),
    DatabaseKind.REDIS: ("redis", "valkey", "redis-stack", "redis-stack-server"),
    DatabaseKind.MONGODB: ("mongo", "mongodb"),
    DatabaseKind.RABBITMQ: ("rabbitmq",),
}
_PROGRAMS = {
    DatabaseKind.POSTGRES: ("postgres",),
    DatabaseKind.MYSQL: ("mysqld", "mariadbd"),
    DatabaseKind.REDIS: ("redis-server", "valkey-server"),
    DatabaseKind.MONGODB: ("mongod",),
    DatabaseKind.RABBITMQ: ("rabbitmq-server",),
}
_OTHER_NAMES = re.compile(
    r"postgres|mysql|redis|mongo|sqlserver|mssql|elasticsearch|opensearch|solr|clickhouse|cassandra|scylla|cockroach"
    r"|neo4j|etcd|kafka|redpanda|minio|meilisearch|typesense|qdrant|dragonfly|prometheus|database|db$"
)
_DATA_DIRECTORIES = re.compile(r"/(var/lib|bitnami)/(postgres|pgsql|mysql|mariadb|redis|mongo|rabbitmq)|/data/db")
CLIENT_OPTIONS = ("-U", "--username", "-h", "--host", "-d", "--dbname")
"""Their values are often named after the server, as in `psql -U postgres`."""


def owns_file_format(spec: ServiceSpec) -> bool:
    """Return whether a service looks like a database of any kind, whose versions may differ in their file formats."""
    template = spec.template
    names = (spec.name, _short_name(template.image))
    if identify_image(template.image) or any(map(_OTHER_NAMES.search, names)):
        return True
    return any(_DATA_DIRECTORIES.match(mount.target) for mount in template.mounts)


def identify_image(image: str) -> DatabaseKind | None:
    """Return the database that an image is named after."""
    return next((kind for kind, names in _IMAGES.items() if _short_name(image) in names), None)


def identify_program(name: str) -> DatabaseKind | None:
    """Return the database whose server process has a name."""
    return next((kind for kind, names in _PROGRAMS.items() if name in names), None)


def identify_server(template: TaskTemplate) -> DatabaseKind | None:
    """Return the database that a decrypted template runs. Its image is also used for clients and cron jobs."""
    kind = identify_image(template.image)
    arguments = list_command_arguments(template)
    has_only_arguments = not arguments or arguments[0].startswith("-") or arguments[0].endswith(".conf")
    words = (word for previous, word in pairwise(["", *arguments]) if previous not in CLIENT_OPTIONS)
    names_server = any(identify_program(word.rpartition("/")[2]) for word in words)
    return kind if has_only_arguments or names_server else None


def list_command_arguments(template: TaskTemplate) -> list[str]:
    """Return the words of a decrypted template's command. The script of `sh -c` is split, but not expanded."""
    arguments = [*(template.entrypoint or ()), *(template.command or ())]
    is_shell = bool(arguments) and arguments[0].endswith("sh")
    script = ""
    if is_shell:
        scripts = (argument for flag, argument in pairwise(arguments) if re.fullmatch(r"-\w*c", flag))
        script = next(scripts, "")
    with suppress(ValueError):
        arguments = shlex.split(script) or arguments

    words = []
    for argument in arguments:
        # Redis also takes an option and its value in one word.
        words += argument.split(None, 1) if argument.startswith("--") else [argument]
    return words


def _short_name(image: str) -> str:
    return image.partition("@")[0].rpartition("/")[2].partition(":")[0]
