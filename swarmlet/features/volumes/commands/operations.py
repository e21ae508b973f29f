"""Follow volume operations to their end, and ask before data is lost. Shared by `volume` and `rm`."""

import sys
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_NODES, LIST_SERVICES
from swarmlet.api.queries import LossQuery
from swarmlet.cli.completion import complete_names
from swarmlet.cli.convergence import NotConverged, wait_converged
from swarmlet.cli.losses import Destruction, destroy_all
from swarmlet.cli.options import DRY_RUN, confirm, is_interactive
from swarmlet.cli.output import ProgressPrinter, format_time, print_result, print_warnings
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.volumes.endpoints import (
    CANCEL_VOLUME_OPERATION,
    GET_VOLUME,
    GET_VOLUME_OPERATION,
    LIST_VOLUMES,
    REMOVE_SNAPSHOT,
    REMOVE_VOLUME,
    VolumeRemovalQuery,
)
from swarmlet.features.volumes.schema import VolumeOperationView, VolumeView
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.quantities import format_size
from swarmlet.model.warnings import WarningKind

MANAGED_CLASSES = ("local", "btrfs", "replicated")
VolumeArgument = Annotated[
    str, typer.Argument(metavar="VOLUME", help="The volume's name.", autocompletion=complete_names(LIST_VOLUMES))
]
LostNodeOption = Annotated[
    bool, typer.Option("--force", help="Give up the data on a node that is not responding. Make sure that it is off.")
]
NodeOption = Annotated[
    str,
    typer.Option(
        "--node",
        metavar="NODE",
        show_default=False,
        help="The node to put the volume on. Default: its own node, or the best one.",
        autocompletion=complete_names(LIST_NODES),
    ),
]


class ByteCounter:
    """Counts the bytes of a transfer and shows them as progress."""

    def __init__(self, progress: ProgressPrinter, label: str) -> None:
        self._progress = progress
        self._label = label
        self.total_bytes = 0

    def count(self, chunk: bytes) -> bytes:
        """Count a chunk, and return it."""
        self.total_bytes += len(chunk)
        self._progress.update_row(self._label, "", format_size(self.total_bytes))
        return chunk


def wait_for_operation(
    client: ApiClient, operation: VolumeOperationView, progress: ProgressPrinter
) -> VolumeOperationView:
    """Wait until an operation is done, through agent restarts and elections. Raises `ActionFailed` if it fails.

    There is no timeout, because the leader fails an operation that stalls.
    """
    names = ", ".join(operation.volumes)
    latest = operation
    for latest in poll_until_timeout(lambda: client.latest.call(GET_VOLUME_OPERATION, operation.id), None, progress):
        latest.lost = operation.lost  # only the reply to the request lists them
        if latest.is_finished:
            break
        progress.update(f"{names}: {latest.progress}")
    if latest.step == "failed":
        raise ActionFailed("VolumeOperationFailed", f"the {latest.kind} of {names} failed: {latest.error}")
    return latest


def wait_for_conversion(client: ApiClient, name: str, timeout_s: float | None, progress: ProgressPrinter) -> None:
    """Wait until the leader has copied a plain volume to btrfs. Raises `ActionFailed` if that fails or stalls."""
    cause = ""
    poll = partial(client.latest.call, GET_VOLUME, name)
    for volume in poll_until_timeout(poll, timeout_s, progress, STALL_TIMEOUT_S):
        if volume.volume_class != "local":  # a plain volume has the class `local` until it is converted
            return
        if (operation := volume.operation) is not None and operation.kind == "move":
            if operation.step == "failed":
                cause = f" ({operation.error})"
                break
            progress.update(f"{name}: {operation.progress}")
    remedy = f"the cluster keeps trying: see 'swarmlet volume inspect {name}'"
    raise ActionFailed("VolumeNotConverted", f"{name} is not on btrfs yet{cause}; {remedy}")


def finish_operation(client: ApiClient, operation: VolumeOperationView, outcome: str, *, detach: bool = False) -> None:
    """Wait for an operation unless `detach` is set, and print its outcome."""
    names = ", ".join(operation.volumes)
    progress = ProgressPrinter()
    if detach:
        print_result(operation, f"{names}: {operation.kind} started; see 'swarmlet volume ls'")
    else:
        operation = wait_for_operation(client, operation, progress)
        print_result(operation, f"{names}: {outcome} after {progress.elapsed_s:.1f} s")


def finish_restore(client: ApiClient, operation: VolumeOperationView, outcome: str, *, detach: bool) -> None:
    """Do as `finish_operation`, and wait for the volumes' services too. Raises `NotConverged` if one is not ready."""
    if detach:
        finish_operation(client, operation, outcome, detach=True)
        return
    names = ", ".join(operation.volumes)
    progress = ProgressPrinter()
    operation = wait_for_operation(client, operation, progress)
    try:
        for service in _list_restarting_services(client, operation):
            wait_converged(partial(client.latest.call, GET_SERVICE, service), None, progress)
    except NotConverged as error:
        raise NotConverged(
            f"{names}: {outcome}, but its services are not ready. {error.cause}", error.remedy
        ) from error
    print_result(operation, f"{names}: {outcome} after {progress.elapsed_s:.1f} s")


def _list_restarting_services(client: ApiClient, operation: VolumeOperationView) -> list[str]:
    """Return the ids of the services that should become ready once a restore has ended."""
    users = set[str]()
    stacks_without_data = set[str]()
    for volume in client.latest.call(LIST_VOLUMES):
        if volume.name in operation.volumes:
            users.update(volume.used_by)
        elif volume.state in ("unavailable", "locked"):
            stacks_without_data.update(stack_of(ServiceId(user)) for user in volume.used_by)

    # A service may need another lost volume of its stack, also through a dependency. The user restores that one next.
    awaited_ids = {user for user in users if stack_of(ServiceId(user)) not in stacks_without_data}
    services = client.latest.call(LIST_SERVICES) if awaited_ids else []
    return [service.id for service in services if service.id in awaited_ids and not service.is_stopped]


def print_repeated_restore(operation: VolumeOperationView) -> None:
    """Say that a request has changed nothing, because this finished operation has restored the same."""
    names = ", ".join(operation.volumes)
    cause = f"That was already restored at {format_time(operation.started_at, 'second')}"
    print_result(operation, f"{names}: Nothing changes. {cause}. To lose the writes since, pass --again.")


def confirm_data_loss(losses: Iterable[str], question: str, yes: bool) -> None:
    """List what a command loses, and ask for confirmation. Unlike `confirm`, this needs `--yes` without a terminal."""
    for line in losses:
        print(escape_unprintable(line), file=sys.stderr)
    if not (yes or DRY_RUN.get() or is_interactive()):
        raise ActionFailed("NotConfirmed", "nothing was changed: pass --yes, because there is no terminal to ask on")
    confirm(question, yes)


def remove_volumes(
    client: ApiClient, volumes: Sequence[VolumeView], question: str, *, yes: bool, force: bool, prune: bool = False
) -> list[VolumeOperationView]:
    """Ask for confirmation, remove volumes, and wait until the available nodes have deleted them."""
    requests = []
    for volume in volumes:
        requests.append(Destruction(REMOVE_VOLUME, volume.name, query=VolumeRemovalQuery(id=volume.id, prune=prune)))
    deletions = destroy_all(client, requests, question, yes=yes, force=force)
    progress = ProgressPrinter()
    return [wait_for_removal(client, started, progress) for started in deletions]


def wait_for_removal(client: ApiClient, started: VolumeOperationView, progress: ProgressPrinter) -> VolumeOperationView:
    """Wait until the available nodes have deleted a volume, and say so."""
    finished = wait_for_operation(client, started, progress)
    progress.update(started.reason or f"{', '.join(started.volumes)}: removed")
    return finished


def discard_snapshot(client: ApiClient, volume: str, operation: VolumeOperationView) -> None:
    """Remove an export's snapshot, or cancel its operation. A failure to do so does not fail the export."""
    try:
        operation = client.latest.call(GET_VOLUME_OPERATION, operation.id)
        if not operation.is_finished:
            client.call(CANCEL_VOLUME_OPERATION, operation.id)
        elif operation.step == "done":
            # This command has taken it only to read it, whatever its name suggests.
            client.call(REMOVE_SNAPSHOT, volume, operation.snapshot, consent=LossQuery(force=True))
    except SwarmletError as error:
        command = f"swarmlet volume rm {volume} --snapshot {operation.snapshot}"
        print_warnings(
            WarningKind.EXPORT_SNAPSHOT_LEFT.describe(
                f"the export's snapshot was not removed ({error}): run '{command}'"
            )
        )
