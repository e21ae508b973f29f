"""Find the changes of a database's password that the database would ignore.

The official images and Bitnami's read these variables only when they initialize an empty volume. Afterwards a new value
reaches the clients alone, which then cannot log in. The variables decide, and the image's name does not: any service
that has them and writes to a volume counts as a server, unless something shows that it is a client.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from posixpath import normpath
from typing import NamedTuple

from swarmlet.cluster.pki.envelope import compute_fingerprint
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.databases import DatabaseKind, is_evident_server
from swarmlet.model.deployments import DeploymentStatus, Risk, RiskKind
from swarmlet.model.encrypted_fields import ENCRYPTED_PLACEHOLDER
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.stack_memory import DatabaseLogin, Digests, StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.memory.changes import read_fingerprint

FILE_SUFFIX = "_FILE"


class _Role(NamedTuple):
    """The variables that mean the same, in the order of their precedence. The last one names the role."""

    kind: DatabaseKind
    variables: tuple[str, ...]
    is_password: bool = True


def _postgres(suffix: str) -> _Role:
    return _Role(DatabaseKind.POSTGRES, (f"POSTGRESQL_{suffix}", f"POSTGRES_{suffix}"))


def _mysql(suffix: str) -> _Role:
    return _Role(DatabaseKind.MYSQL, (f"MARIADB_{suffix}_HASH", f"MARIADB_{suffix}", f"MYSQL_{suffix}"))


_ROLES = (
    _postgres("PASSWORD"),
    _postgres("POSTGRES_PASSWORD"),
    _postgres("REPLICATION_PASSWORD"),
    _Role(DatabaseKind.POSTGRES, ("POSTGRESQL_USERNAME", "POSTGRES_USERNAME", "POSTGRES_USER"), is_password=False),
    _mysql("ROOT_PASSWORD"),
    _mysql("PASSWORD"),
    _mysql("REPLICATION_PASSWORD"),
    _Role(DatabaseKind.MYSQL, ("MARIADB_USER", "MYSQL_USER"), is_password=False),
    _Role(DatabaseKind.MONGODB, ("MONGODB_ROOT_PASSWORD", "MONGO_INITDB_ROOT_PASSWORD")),
    _Role(DatabaseKind.MONGODB, ("MONGODB_PASSWORD",)),
    _Role(DatabaseKind.MONGODB, ("MONGODB_EXTRA_PASSWORDS",)),
    _Role(DatabaseKind.MONGODB, ("MONGODB_ROOT_USER", "MONGO_INITDB_ROOT_USERNAME"), is_password=False),
    _Role(DatabaseKind.MONGODB, ("MONGODB_USERNAME",), is_password=False),
)
_HOST_VARIABLE = re.compile(r"(POSTGRES(QL)?_|PG|MYSQL_|MARIADB_|MONGO(DB)?_|DB_|DATABASE_)(HOST(NAME)?|SERVER)")
_STATEMENTS = {
    DatabaseKind.POSTGRES: "ALTER ROLE name PASSWORD '…'",
    DatabaseKind.MYSQL: "ALTER USER name IDENTIFIED BY '…'",
    DatabaseKind.MONGODB: "db.changeUserPassword('name', '…')",
}


class Login(NamedTuple):
    """A variable of a service that initializes a database."""

    service: str
    variable: str
    role: _Role
    fingerprints: Digests
    volumes: Sequence[str]
    is_evident: bool
    """Whether the service is certainly a server."""

    def list_records(self) -> list[DatabaseLogin]:
        """Return what to remember of it, for each volume that may have the database."""
        role = self.role.variables[-1]
        return [DatabaseLogin(volume=name, role=role, fingerprints=self.fingerprints) for name in self.volumes]


def list_logins(state: ClusterState, vault: Vault, stack: StackName) -> list[Login]:
    """Return the passwords and user names with which a stack's database servers would initialize their volumes."""
    services = list_services(state, stack)
    service_names = {service.spec.name for service in services}
    logins = []
    for service in services:
        spec = service.spec
        # The names of the variables are not encrypted.
        roles = [role for role in _ROLES if _choose_variable(role, spec.template.environment)]
        if not roles or spec.job is not None or is_init_service(spec):
            continue
        volumes = sorted(list_written_volumes(state, service))
        template = decrypt_spec(state, vault, service.id, spec).template
        is_evident = is_evident_server(template)
        if not volumes or (not is_evident and _names_other_host(template, service_names - {spec.name})):
            continue
        for role in roles:
            variable = _choose_variable(role, template.environment)
            if fingerprints := _list_fingerprints(state, vault, template, variable):
                logins.append(Login(spec.name, variable, role, fingerprints, volumes, is_evident))

    # An application that shares a server's `env_file` has its password too.
    server_logins = [login for login in logins if login.is_evident]
    return [login for login in logins if login.is_evident or not _is_among(login, server_logins)]


def find_changed_passwords(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory
) -> Iterator[Risk]:
    """Yield a risk for each service whose database is initialized with other credentials than it is given."""
    for name, logins in index_changed_logins(before, after, vault, memory).items():
        variables = format_name_list([login.variable for login in logins])
        statement = _STATEMENTS[logins[0].role.kind]
        text = (
            f"{name} gets another {variables}, but its database is already initialized and IGNORES THAT, so clients "
            f"are refused unless it has this login. If it does not, first run {statement} in the database, then "
            "accept this at once. To avoid the failed logins in between, create a second user with the same rights, "
            "and deploy the clients with that one first"
        )
        yield Risk(kind=RiskKind.CHANGES_PASSWORD, subject=name, text=text)


def list_known_logins(state: ClusterState, vault: Vault, memory: StackMemory) -> dict[tuple[str, str], DatabaseLogin]:
    """Return the login that each volume's database is taken to have, by volume and role."""
    change = memory.login_change
    stack = state.stacks.get(memory.stack)
    # A deployment that could not be rolled back still has the login that was refused.
    is_refuted = change and stack and change.is_refuted and change.deployment == stack.value.deployment
    return _index_logins(memory.logins, [] if is_refuted else list_logins(state, vault, memory.stack))


def index_changed_logins(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory
) -> dict[str, list[Login]]:
    """Return the logins that differ from those of initialized databases, by service."""
    known = list_known_logins(before, vault, memory)
    changed: dict[str, list[Login]] = {}
    for login in list_logins(after, vault, memory.stack):
        for record in login.list_records():
            volume = before.volumes.get(record.volume)
            if volume is None or not volume.value.is_provisioned:
                continue
            if earlier := known.get((record.volume, record.role)):
                is_changed = set(earlier.fingerprints).isdisjoint(record.fingerprints)
            else:
                # A server that has refused to start without a password has initialized nothing.
                is_changed = login.role.is_password and _has_worked(before, memory.stack, login.service)
            if is_changed:
                changed.setdefault(login.service, []).append(login)
                break
    return changed


def find_file(template: TaskTemplate, path: str) -> FileMount | None:
    """Return the secret or config that is mounted at a path, or around it."""
    files = [file for file in template.files if PurePosixPath(normpath(path)).is_relative_to(file.target)]
    return max(files, key=lambda file: len(file.target), default=None)


def remember_logins(before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory) -> StackMemory:
    """Return a memory with the logins of a deploy, which then outlast the removal of their service or stack."""
    logins = [*list_logins(before, vault, memory.stack), *list_logins(after, vault, memory.stack)]
    existing = [record for record in memory.logins if record.volume in before.volumes]
    records = _index_logins(existing, logins)
    return memory.model_copy(update={"logins": tuple(records[key] for key in sorted(records))})


def _index_logins(records: Sequence[DatabaseLogin], logins: Sequence[Login]) -> dict[tuple[str, str], DatabaseLogin]:
    """Return the last record for each volume and role."""
    all_records = list(records)
    for login in logins:
        all_records += login.list_records()
    return {(record.volume, record.role): record for record in all_records}


def _choose_variable(role: _Role, environment: Mapping[str, str]) -> str:
    """Return the variable that gives a role its value, or "" if none does."""
    for name in role.variables:
        for variable in (name + FILE_SUFFIX, name):
            if environment.get(variable):
                return variable
    return ""


def _list_fingerprints(state: ClusterState, vault: Vault, template: TaskTemplate, variable: str) -> Digests:
    """Return the fingerprints of a variable's value, or of the file that it names. None if its key is lost."""
    value = template.environment[variable]
    if value == ENCRYPTED_PLACEHOLDER:
        return ()
    if not variable.endswith(FILE_SUFFIX):
        # The entry points drop a file's final newline, so the same password in a file may have either fingerprint.
        return tuple(compute_fingerprint(text.encode()).hex() for text in (value, f"{value}\n"))
    innermost = find_file(template, value)
    if innermost is None:
        return (compute_fingerprint(normpath(value).encode()).hex(),)  # it is in the image or on the host
    if innermost.value not in state.tables[SECRET_VALUES].objects:
        return (innermost.value,)  # a plan lacks the files that have changed
    fingerprint = read_fingerprint(state, vault, innermost.value)
    return (fingerprint,) if fingerprint else ()


def _names_other_host(template: TaskTemplate, other_services: set[str]) -> bool:
    """Return whether a service's variables say that its database is another service, or outside the cluster."""
    for name, value in template.environment.items():
        host = value.partition(":")[0]
        is_outside = "." in host and not host.startswith("127.")
        if _HOST_VARIABLE.fullmatch(name) and (host in other_services or is_outside):
            return True
    return False


def _is_among(login: Login, others: Sequence[Login]) -> bool:
    return any(other.role == login.role and other.fingerprints == login.fingerprints for other in others)


def _has_worked(state: ClusterState, stack: StackName, name: str) -> bool:
    activated = state.list_activated_deployments(stack)
    return any(name in earlier.services and earlier.status is DeploymentStatus.HEALTHY for earlier in activated)
