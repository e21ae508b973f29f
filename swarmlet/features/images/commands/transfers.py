"""`swarmlet image push`, `save` and `load`: move images between this machine and the cluster."""

import shutil
import subprocess  # nosec B404 # runs the user's own container engine
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util import strict_paths
from swarmlet.cli.archive_output import open_archive_output
from swarmlet.cli.connection import connect
from swarmlet.cli.output import heartbeat, print_result
from swarmlet.errors import ActionFailed
from swarmlet.features.images.endpoints import GET_IMAGE, ImageQuery
from swarmlet.model.quantities import format_size

ENGINES = ("docker", "podman")
SourceArgument = Annotated[
    str, typer.Argument(help="docker:IMAGE, podman:IMAGE, an archive, - for an archive on stdin, or an OCI layout.")
]


def push(
    source: SourceArgument,
    target: Annotated[str, typer.Argument(metavar="IMAGE", help="The name in the cluster: STACK/NAME:TAG.")],
) -> None:
    """Push an image from this machine to the cluster, sending only the layers that it lacks."""
    from swarmlet.features.images.client.protocol import parse_pushed_name
    from swarmlet.features.images.client.push import push_archive
    from swarmlet.features.images.commands.progress import show_layer_progress

    parse_pushed_name(target)  # rejects a bad name before the slow export
    client = connect()
    with _fetch_source(source) as path, show_layer_progress() as progress:
        result = push_archive(client, path, target, progress)
    print_result(result, f"{result.image}: pushed, {format_size(result.sent_bytes)} sent")


def save(
    names: Annotated[list[str], typer.Argument(metavar="IMAGE", help="Pushed, loaded or cached images.")],
    file: Annotated[str, typer.Option("--file", "-f", metavar="FILE", help="The tar file to write, or - for stdout.")],
) -> None:
    """Write images of the cluster to an OCI archive, with their signatures and other attached artifacts.

    Fetch an upstream image with 'swarmlet image pull' first. The file appears only once it is complete.
    """
    from swarmlet.features.images.client.save import save_archive
    from swarmlet.features.images.commands.progress import show_layer_progress

    client = connect()
    images = [client.call(GET_IMAGE, query=ImageQuery(name=name)) for name in names]
    with open_archive_output(file) as output, show_layer_progress() as progress:
        save_archive(client, images, output, progress)
    if file != "-":
        print_result(images, [f"{image.name}: saved to {file}" for image in images])


def load(source: SourceArgument) -> None:
    """Store the images of an archive in the cluster, under the names that they have in it.

    An OCI archive's digests and signatures are kept. Loading an image under an upstream name, such as
    docker.io/library/nginx, needs the role admin.
    """
    from swarmlet.features.images.client.save import load_archive
    from swarmlet.features.images.commands.progress import show_layer_progress

    client = connect()
    with _fetch_source(source) as path, show_layer_progress() as progress:
        results = load_archive(client, path, progress)
    print_result(results, [f"{result.image}: loaded" for result in results])


@contextmanager
def _fetch_source(source: str) -> Iterator[Path]:
    """Yield the path of a source's archive, which is temporary if it comes from an engine or a pipe."""
    engine, _, image = source.partition(":")
    is_engine = engine in ENGINES and image != ""
    path = Path(source)
    # A regular file or a directory is read in place.
    if not is_engine and source != "-":
        if not strict_paths.exists(path):
            hint = f"for an image of a local engine, use docker:{source} or podman:{source}"
            raise ActionFailed("NoSource", f"{source}: no such file or directory; {hint}")
        if strict_paths.is_file(path) or strict_paths.is_dir(path):
            yield path
            return

    # Standard input, a named pipe or an engine's export is first copied to a file, because it must be seekable.
    with tempfile.NamedTemporaryFile(prefix="swarmlet-image-") as file:
        if not is_engine:
            with sys.stdin.buffer if source == "-" else path.open("rb") as pipe:
                shutil.copyfileobj(pipe, file)
            file.flush()
        elif shutil.which(engine) is None:
            raise ActionFailed("SourceFailed", f"{engine} is not installed on this machine")
        else:
            command = [engine, "save", "--", image]
            probe = [engine, "manifest", "exists", "--", image]
            # `podman save` would export only this machine's platform of a manifest list, so a list is pushed to an OCI
            # archive instead.
            if engine == "podman" and subprocess.run(probe, capture_output=True, check=False).returncode == 0:  # nosec B603
                destination = f"oci-archive:{file.name}:{image}"
                command = [engine, "manifest", "push", "--quiet", "--all", "--", image, destination]
            with heartbeat(f"{engine} is exporting {image}"):
                status = subprocess.run(command, stdout=file, check=False).returncode  # nosec B603
            if status:
                raise ActionFailed("SourceFailed", f"'{engine} {command[1]} {image}' failed with status {status}")
        yield Path(file.name)
