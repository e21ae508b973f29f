"""`swarmlet volume import` and `export`: stream a volume's content from and to this machine."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from http import HTTPStatus
from itertools import chain
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.schema import ApiModel
from swarmlet.cli.archive_output import open_archive_output
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import confirm_losses
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, heartbeat, print_result
from swarmlet.client import ApiClient, ApiError
from swarmlet.client.session import open_session
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.volumes.commands.operations import (
    ByteCounter,
    LostNodeOption,
    NodeOption,
    VolumeArgument,
    discard_snapshot,
    wait_for_operation,
)
from swarmlet.features.volumes.commands.sources import read_source
from swarmlet.features.volumes.endpoints import (
    CANCEL_VOLUME_OPERATION,
    DOWNLOAD_SNAPSHOT,
    GET_VOLUME,
    START_VOLUME_EXPORT,
    START_VOLUME_IMPORT,
    UPLOAD_VOLUME_ARCHIVE,
)
from swarmlet.features.volumes.schema import VolumeImportRequest, VolumeOperationView, VolumeView
from swarmlet.model.quantities import format_size
from swarmlet.model.snapshot_names import name_point

NewVolumeArgument = Annotated[
    str, typer.Argument(metavar="VOLUME", help="The name. Compose calls the volume 'data' of stack 'shop' shop_data.")
]
StackOption = Annotated[
    str | None,
    typer.Option(
        "--stack",
        metavar="STACK",
        help="The stack that owns a new volume. Default: the one that its name begins with.",
        autocompletion=complete_names(LIST_STACKS),
    ),
]
ReplicasOption = Annotated[int, typer.Option("--replicas", help="Copies of a new volume, including the primary.")]


class ExportResult(ApiModel):
    """A completed export."""

    volume: str
    file: str
    size_bytes: int


def import_volume(
    volume: NewVolumeArgument,
    source: Annotated[
        str, typer.Argument(help="A directory, a tar file, - for a tar on stdin, docker:VOLUME or podman:VOLUME.")
    ],
    stack: StackOption = None,
    node: NodeOption = "",
    replicas: ReplicasOption = 1,
    replace: Annotated[bool, typer.Option("--replace", help="Replace the content of an existing volume.")] = False,
    force: LostNodeOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Create a volume from data on this machine, or replace a volume's content.

    Keeps numeric owners, modes, links and extended attributes. A tar file may be compressed with gzip, bzip2, xz or
    zstd. Stop the programs that write to the source first. An import that fails changes nothing.
    """
    client = connect()
    fields = {"stack": stack, "node": node, "replicas": replicas, "replace": replace, "force": force}
    request = build_validated_request(VolumeImportRequest, name=volume, **fields)
    if existing := _find_volume(client, volume):
        if not replace:
            raise ActionFailed("VolumeExists", f"volume {volume} exists: pass --replace to replace its content")
        # The question comes before the source is read, which may take long.
        if not DRY_RUN.get():
            losses = client.plan(START_VOLUME_IMPORT, body=request).lost
            confirm_losses(losses, f"Import {source} into {volume}?", yes=yes, force=force)
    # Replace only a volume that the user has confirmed, and not one that is created in the meantime.
    request.replace = existing is not None

    chunks = read_source(source)
    progress = ProgressPrinter()
    # Wait for the first data before starting the import. The node gives up on an upload that sends nothing, and a
    # source such as 'volume export' may take long to begin.
    first_chunk = b""
    if not (DRY_RUN.get() and source == "-"):  # a dry run leaves standard input to the next command
        first_chunk = next(chunks, b"")
        if not first_chunk:
            raise ActionFailed("SourceFailed", "the source is empty, so nothing was imported: expected a tar archive")
    if DRY_RUN.get():
        chunks.close()  # ends the program that reads the source

    started = client.call(START_VOLUME_IMPORT, body=request)
    sent = ByteCounter(progress, f"{volume}: sent")
    with heartbeat(f"sending {volume}"):
        _upload(client, started, map(sent.count, chain([first_chunk], chunks)))
    done = wait_for_operation(client, started, progress)
    size = format_size(sent.total_bytes)
    print_result(done, f"{volume}: imported {size} on {done.target} after {progress.elapsed_s:.1f} s")


def _find_volume(client: ApiClient, name: str) -> VolumeView | None:
    try:
        return client.latest.call(GET_VOLUME, name)
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        return None


def _has_snapshot(volume: VolumeView, name: str) -> bool:
    points = [name_point(int(time)) for time in volume.points_in_time]
    return name in points or any(snapshot.name == name and snapshot.is_available for snapshot in volume.snapshots)


def _upload(client: ApiClient, operation: VolumeOperationView, chunks: Iterable[bytes]) -> None:
    """Send an import's archive. If that fails, cancel the import, so that the user can try again at once."""
    is_sent = False  # `read_all` sets it once the session has taken the last chunk

    def read_all() -> Iterator[bytes]:
        nonlocal is_sent
        yield from chunks
        is_sent = True

    try:
        with open_session(client, UPLOAD_VOLUME_ARCHIVE, operation.id) as session:
            session.communicate(read_all(), lambda _output: None)
    except BaseException as error:
        is_cancelled = False
        with suppress(SwarmletError):
            client.call(CANCEL_VOLUME_OPERATION, operation.id)
            is_cancelled = True
        # If all data was sent and cancelling has failed, perhaps only the response was lost. The caller then learns
        # the outcome from the operation.
        may_have_succeeded = not is_cancelled and is_sent and isinstance(error, SwarmletError)
        if not may_have_succeeded:
            raise


def export_volume(
    volume: VolumeArgument,
    file: Annotated[str, typer.Argument(help="The tar file to write, or - for stdout.")],
    snapshot: Annotated[
        str | None, typer.Option("--snapshot", metavar="NAME", help="Export this snapshot, not the current content.")
    ] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Write a volume's content to a tar file.

    The content is read from a temporary snapshot, for which the services of a local volume are frozen briefly. The
    file appears only once it is complete.
    """
    client = connect()
    progress = ProgressPrinter()
    if DRY_RUN.get():
        # In a dry run the client changes nothing, so these calls only check that the export would be accepted.
        if snapshot is None:
            client.call(START_VOLUME_EXPORT, volume)
        elif not _has_snapshot(client.call(GET_VOLUME, volume), snapshot):
            cause = f"no available node has a snapshot {snapshot} of {volume}"
            raise ActionFailed("NoSnapshot", f"{cause}: see 'swarmlet volume ls --snapshots'")
        print("dry run: exporting a snapshot changes nothing")
        return

    received = ByteCounter(progress, f"{volume}: received")
    with open_archive_output(file) as output, heartbeat(f"receiving {volume}"), ExitStack() as cleanup:
        if snapshot is None:
            started = client.call(START_VOLUME_EXPORT, volume)
            cleanup.callback(discard_snapshot, client, volume, started)
            snapshot = wait_for_operation(client, started, progress).snapshot
        with open_session(client, DOWNLOAD_SNAPSHOT, volume, snapshot) as session:
            session.communicate((), lambda chunk: output.write(received.count(chunk)))
    if file != "-":
        result = ExportResult(volume=volume, file=file, size_bytes=received.total_bytes)
        print_result(result, f"{volume}: exported {format_size(result.size_bytes)} to {file}")
