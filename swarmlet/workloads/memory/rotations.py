"""Remember the values that rotations have replaced, and find the deploys that would bring one back.

A stack's own secret comes from its files, which a rotation cannot change. The replaced value may have leaked.
"""

from collections.abc import Iterator

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.secrets import SECRETS
from swarmlet.model.service.container import FileMount
from swarmlet.model.stack_memory import Rotation, StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.memory.changes import read_fingerprint


def remember_rotation(memory: StackMemory, rotation: Rotation, new_fingerprint: str) -> StackMemory:
    """Return a memory with a rotation. If that returns to an earlier value, the value is in use again."""
    settled = {(rotation.secret, rotation.fingerprint), (rotation.secret, new_fingerprint)}
    rotations = [earlier for earlier in memory.rotations if (earlier.secret, earlier.fingerprint) not in settled]
    return memory.model_copy(update={"rotations": (*rotations, rotation)})


def find_reverted_secrets(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory
) -> Iterator[Risk]:
    """Yield a risk for each secret or config whose replaced value a service would get again."""
    for file, rotation in _list_returning_values(before, after, vault, memory):
        text = (
            f"This brings back the value of the {file.kind} {file.source} that {rotation.author} has replaced with "
            f"'{file.kind.format_command('rotate')}'. It may have leaked. Put the present value into your file or "
            f"variable: '{file.kind.format_command('reveal')} {file.source}' prints it"
        )
        yield _build_risk(file, text)

    # Only the rollback of one service mounts an earlier value of an external secret.
    for file in _list_new_files(before, after, memory.stack):
        secret = after.tables[SECRETS].objects.get(file.secret_id)
        if file.is_external and secret is not None and secret.value.current != file.value:
            text = (
                f"This brings back a value of the {file.kind} {file.source} that a rotation has replaced. It may have "
                "leaked. A rollback of the whole stack keeps the present value"
            )
            yield _build_risk(file, text)


def forget_reverted_secrets(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory
) -> StackMemory:
    """Return a memory without the rotations that someone has chosen to undo."""
    reverted = {rotation for _, rotation in _list_returning_values(before, after, vault, memory)}
    rotations = [rotation for rotation in memory.rotations if rotation not in reverted]
    return memory.model_copy(update={"rotations": tuple(rotations)})


def _list_returning_values(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory
) -> Iterator[tuple[FileMount, Rotation]]:
    # The value counts, under whichever name it is mounted.
    rotations = {rotation.fingerprint: rotation for rotation in memory.rotations}
    if not rotations:
        return
    for file in _list_new_files(before, after, memory.stack):
        rotation = rotations.get(read_fingerprint(after, vault, file.value))
        if rotation is not None and not file.is_external:
            yield file, rotation


def _list_new_files(before: ClusterState, after: ClusterState, stack: StackName) -> list[FileMount]:
    """Return the mounts of the values that no service of a stack had before."""
    mounted_ids = {file.value for file in _list_files(before, stack)}
    return [file for file in _list_files(after, stack) if file.value not in mounted_ids]


def _list_files(state: ClusterState, stack: StackName) -> Iterator[FileMount]:
    for service in list_services(state, stack):
        yield from service.spec.template.files


def _build_risk(file: FileMount, text: str) -> Risk:
    _, _, short_name = file.source.rpartition(":")
    return Risk(kind=RiskKind.REVERTS_SECRET, subject=short_name, text=text)
