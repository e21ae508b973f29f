"""`swarmlet image`: the images in the cluster's registry."""

import sys
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES, LIST_STACKS
from swarmlet.api.queries import StackQuery
from swarmlet.cli.arguments import build_validated_request, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy, destroy_all
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import ProgressPrinter, format_age, format_count, print_document, print_result, print_warnings
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.errors import escape_unprintable
from swarmlet.features.images.commands import logins, transfers
from swarmlet.features.images.commands.progress import shorten_digest
from swarmlet.features.images.endpoints import (
    GET_IMAGE,
    LIST_IMAGES,
    PRUNE_IMAGES,
    PULL_IMAGE,
    REMOVE_IMAGE,
    TAG_IMAGE,
    ImageQuery,
)
from swarmlet.features.images.schema.images import ImagePruneRequest, ImagePullRequest, ImageTagRequest
from swarmlet.model.quantities import format_size

app = typer.Typer(name="image", no_args_is_help=True, help="Build, push, scan and manage images.")
ImageArgument = Annotated[
    str, typer.Argument(metavar="IMAGE", help="A name from 'swarmlet image ls', or a short form.")
]
StackFilter = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK", help="Only this stack's pushed images.", autocompletion=complete_names(LIST_STACKS)
    ),
]


@app.command("ls")
@listing_command
def list_images(stack: StackFilter = None) -> None:
    """List pushed images and cached upstream images."""
    show_table(
        connect().call(LIST_IMAGES, query=StackQuery(stack=stack)),
        "name digest origin size=size_bytes updated=updated_at used_by problems | platforms copies stack",
        empty="there is no image: deploy a stack, or run 'swarmlet image push'",
        digest=lambda image: shorten_digest(image.digest),
        size=lambda image: format_size(image.size_bytes),
        updated=lambda image: format_age(image.updated_at),
        used_by=lambda image: ", ".join(image.used_by),
        problems=lambda image: "; ".join(image.problems),
        platforms=lambda image: ", ".join(image.platforms),
    )


@app.command()
def inspect(image: ImageArgument) -> None:
    """Print an image's users, manifests, layers and attached artifacts as JSON."""
    print_document(connect().call(GET_IMAGE, query=ImageQuery(name=image)))


@app.command()
def pull(
    image: Annotated[str, typer.Argument(metavar="IMAGE", help="The name, as in a Compose file.")],
    nodes: Annotated[
        list[str] | None,
        typer.Option(
            "--node",
            metavar="NODE",
            help="Also copy its files to this node, which unpacks them when a task needs them. Repeatable.",
            autocompletion=complete_names(LIST_NODES),
        ),
    ] = None,
) -> None:
    """Fetch an image and its signatures into the cluster, so that a later deploy does not wait for its registry.

    Every stack that uses the tag gets this image at its next deploy.
    """
    client = connect()
    progress = ProgressPrinter()
    request = build_validated_request(ImagePullRequest, name=image, nodes=nodes or [])
    # Each call copies files for a limited time, so the request is repeated until nothing is pending.
    for reply in poll_until_timeout(lambda: client.call(PULL_IMAGE, body=request), None, progress):
        request.name = reply.image  # pinned to a digest, in case the tag moves between the requests
        print_warnings(*reply.warnings)
        if not reply.pending_bytes:
            print_result(reply, f"{reply.image}: pulled")
            return
        progress.update(f"{image}: {format_size(reply.pending_bytes)} to go")


@app.command()
def tag(
    source: ImageArgument,
    target: Annotated[str, typer.Argument(metavar="NEW_NAME", help="STACK/NAME:TAG, also in another stack.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Give an image another name. Its signatures stay attached, and no layer is copied."""
    print_result(connect().call(TAG_IMAGE, body=ImageTagRequest(source=source, target=target)), f"{target}: tagged")


@app.command("rm")
def remove(
    names: Annotated[list[str], typer.Argument(metavar="IMAGE", help="NAME:TAG, or NAME@DIGEST for all its tags.")],
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Remove tags. An image without a tag is deleted once no service or retained revision uses it."""
    requests = [Destruction(REMOVE_IMAGE, query=ImageQuery(name=name)) for name in names]
    replies = list(destroy_all(connect(), requests, f"Remove {', '.join(names)}?", yes=yes))
    print_result(replies, [f"{name}: removed" for name in names])


@app.command()
def prune(
    older_than: Annotated[
        str, typer.Option(metavar="DURATION", help="Keep newer content, which a push or deploy may be about to use.")
    ] = "1h",
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete untagged and cached images and old builds, unless a service, a retained revision or a task uses them."""
    request = ImagePruneRequest(older_than_s=parse_duration_s(older_than))
    reply = destroy(connect(), Destruction(PRUNE_IMAGES, body=request), "Prune the images?", yes=yes)
    print_warnings(*reply.warnings)
    from_registry = f"{format_count(reply.manifests, 'manifest')} and {format_size(reply.size_bytes)}"
    from_nodes = format_count(reply.node_images, "image")
    print_result(reply, f"{from_registry} removed from the registry, and {from_nodes} from the nodes")


app.command()(transfers.push)
app.command()(transfers.save)
app.command()(transfers.load)
app.command()(logins.login)
app.command()(logins.logout)
app.command()(logins.logins)
