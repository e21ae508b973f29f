"""Recognizes database services, so that swarmlet can flush and dump them, and warn if their data is unprotected.

`features/databases` has the scripts and the SQL of each kind.
"""

import re
import shlex
from contextlib import suppress
from enum import StrEnum
from itertools import pairwise

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName


class DatabaseKind(StrEnum):
    """A family of database servers that have the same tools and files."""

    POSTGRES = "postgres"
    MYSQL = "mysql"
    REDIS = "redis"
    MONGODB = "mongodb"
    RABBITMQ = "rabbitmq"


class DatabaseLayout(FrozenModel):
    """The major version of a PostgreSQL service, and the place of its files in the container."""

    version: PublicName
    target: PublicLocation
    """Where the service mounts the volume."""
    directory: EncryptedText
    """The data directory, at or below `target`."""


class DatabaseConversion(FrozenModel):
    """The change of a service's data to a later major version of PostgreSQL.

    It names no volume, so that it also applies to a clone.
    """

    service: PublicName
    old: DatabaseLayout
    new: DatabaseLayout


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
_DATABASE_LIKE_NAMES = re.compile(
    r"postgres|mysql|redis|mongo|sqlserver|mssql|elasticsearch|opensearch|solr|clickhouse|cassandra|scylla|cockroach"
    r"|neo4j|etcd|kafka|redpanda|minio|meilisearch|typesense|qdrant|dragonfly|prometheus|database|db$"
)
"""Matches service and image names that suggest a database, including kinds that swarmlet has no tools for."""
_DATA_DIRECTORIES = re.compile(r"/(var/lib|bitnami)/(postgres|pgsql|mysql|mariadb|redis|mongo|rabbitmq)|/data/db")
_SHELL = re.compile(r"(.*/)?(a|ba|da|k|z)?sh")
CLIENT_OPTIONS = ("-U", "--username", "-h", "--host", "-d", "--dbname")
"""Options of database clients whose value often looks like the server program, as in `psql -U postgres`."""


def looks_like_database(spec: ServiceSpec) -> bool:
    """Return whether a service looks like a database of any kind, judging by its name, image and mount points.

    This matters because different versions of a database may use different file formats.
    """
    template = spec.template
    names = (spec.name, _short_image_name(template.image))
    if identify_image(template.image) or any(map(_DATABASE_LIKE_NAMES.search, names)):
        return True
    return any(_DATA_DIRECTORIES.match(mount.target) for mount in template.mounts)


def is_evident_server(template: TaskTemplate) -> bool:
    """Return whether a decrypted template runs a known database server, whatever its image is named."""
    arguments = list_command_arguments(template)
    if identify_server(template) or "PGDATA" in template.environment:
        return True
    if arguments and identify_program(arguments[0].rpartition("/")[2]):
        return True
    return any(_DATA_DIRECTORIES.match(mount.target) and not mount.read_only for mount in template.mounts)


def identify_image(image: str) -> DatabaseKind | None:
    """Return the database that an image is named after."""
    return next((kind for kind, names in _IMAGES.items() if _short_image_name(image) in names), None)


def identify_program(name: str) -> DatabaseKind | None:
    """Return the database whose server program has this name, such as `mysqld`."""
    return next((kind for kind, names in _PROGRAMS.items() if name in names), None)


def identify_server(template: TaskTemplate) -> DatabaseKind | None:
    """Return the database whose server a decrypted template runs, or None.

    The image alone does not decide, because database images are also used for clients and cron jobs.
    """
    return identify_image(template.image) if may_start_server(template) else None


def may_start_server(template: TaskTemplate) -> bool:
    """Return whether the command of a decrypted template starts the server, if its image is that of a database."""
    arguments = list_command_arguments(template)
    # The image starts its server if the command is empty, or consists only of options or a configuration file.
    uses_default_program = not arguments or arguments[0].startswith("-") or arguments[0].endswith(".conf")
    # Otherwise the command must name the server program, other than as the value of a client's option or in a URL.
    words = (word for previous, word in pairwise(["", *arguments]) if previous not in CLIENT_OPTIONS)
    names_server = any(identify_program(word.rpartition("/")[2]) for word in words if "://" not in word)
    return uses_default_program or names_server


def list_command_arguments(template: TaskTemplate) -> list[str]:
    """Return the words of a decrypted template's command. The script of `sh -c` is split, but not expanded."""
    arguments = [*(template.entrypoint or ()), *(template.command or ())]
    # The shell may follow an entry point. The `-c` of a script such as docker-entrypoint.sh is the server's own option.
    is_shell = any(_SHELL.fullmatch(argument) for argument in arguments[:2])
    script = ""
    if is_shell:
        # The script follows `-c`, which may be combined with other flags, as in `-ec`.
        scripts = (argument for flag, argument in pairwise(arguments) if re.fullmatch(r"-\w*c", flag))
        script = next(scripts, "")
    if script:
        with suppress(ValueError):  # with unbalanced quotes in the script, the arguments stay as they are
            arguments = shlex.split(script) or arguments

    words = []
    for argument in arguments:
        # Redis also accepts an option and its value in one argument, as in "--appendonly yes".
        words += argument.split(None, 1) if argument.startswith("--") else [argument]
    return words


def _short_image_name(image: str) -> str:
    """Return an image's name without its registry, namespace, tag and digest, such as `postgres`."""
    without_digest = image.partition("@")[0]
    name_and_tag = without_digest.rpartition("/")[2]
    return name_and_tag.partition(":")[0]
