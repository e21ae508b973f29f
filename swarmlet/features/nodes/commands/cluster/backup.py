"""`swarmlet cluster backup`: save and verify backups, and choose the keys that can decrypt them."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util import strict_paths
from swarmlet.cli.config_options import IdentityOption
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_count, heartbeat, is_machine_readable, print_record, print_result, print_warnings
from swarmlet.cluster.recovery import backup_file
from swarmlet.errors import ActionFailed
from swarmlet.features.nodes.endpoints import DOWNLOAD_STATE_BACKUP, StateBackupQuery
from swarmlet.features.secrets.endpoints import GET_RECIPIENTS, SET_RECIPIENTS
from swarmlet.features.secrets.schema import BackupRecipientsRequest
from swarmlet.model.quantities import format_size
from swarmlet.model.warnings import WarningKind

app = typer.Typer(name="backup", no_args_is_help=True, help="Back up the cluster state.")


@app.command()
def save(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The backup file to write.")],
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    local: Annotated[
        bool, typer.Option("--local", help="Use the node's local state, which needs no leader but may be stale.")
    ] = False,
    without_images: Annotated[bool, typer.Option("--without-images", help="Leave out the images' files.")] = False,
) -> None:
    """Save the cluster state to a file, with the pushed and loaded images.

    It needs a key from 'swarmlet cluster backup recipients', for which the secrets, configs, environments and private
    keys in it are encrypted.
    """
    from swarmlet.features.images.backup import FileStreamParser

    if file == Path("-"):
        raise ActionFailed("NotSaved", "a backup can't be written to standard output: specify a file")
    if not force and strict_paths.exists(file):
        raise ActionFailed("NotSaved", f"{file} was not written: it already exists; --force replaces it")
    client = connect()
    images = FileStreamParser()
    query = StateBackupQuery(consistency="local" if local else "linearizable", without_images=without_images)
    chunks = client.stream(DOWNLOAD_STATE_BACKUP, query=query)
    try:
        with heartbeat("saving the cluster state"):
            header = backup_file.save_backup(file, chunks, images.feed)
    except OSError as error:
        raise ActionFailed("NotSaved", f"{file} was not written: {error.strerror or error}") from error
    _warn_of_missing_files(images.missing)
    if is_machine_readable():
        print_record({"file": str(file), **header.public_fields()})
        return
    size_bytes = file.stat().st_size
    print(f"{file}: cluster {header.cluster}, store revision {header.revision}, from {header.node}, {size_bytes} bytes")


@app.command()
def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The backup file.")], identity: IdentityOption = None
) -> None:
    """Verify offline that a backup file is intact, and that this version can restore it.

    With --identity, also checks that all encrypted values can be decrypted. None is shown.
    """
    from swarmlet.cluster.recovery.backup_decryption import verify_backup
    from swarmlet.features.images.backup import FileStreamParser
    from swarmlet.migrations.saved_states import load_saved_state

    images = FileStreamParser()
    saved = load_saved_state(file, identity, images.feed)
    summary = verify_backup(saved.backup, identity)
    _warn_of_missing_files(images.missing)
    if is_machine_readable():
        fields = {"head": summary.head.public_fields(), "opened": identity is not None, "format_version": saved.version}
        print_record({**summary._asdict(), **fields})
        return
    stacks = format_count(summary.stacks, "stack")
    print(f"{file}: intact: cluster {summary.head.cluster}, store revision {summary.head.revision}, {stacks}")
    print(f"format version: {saved.version}, which this swarmlet can restore")
    counts = (
        f"{format_count(summary.values, 'value')} of secrets and configs, "
        f"{format_count(summary.private_keys, 'private key')}"
    )
    print(f"decrypted: {counts}" if identity else f"NOT decrypted, pass --identity: {counts}")
    print(f"recipients: {', '.join(summary.recipients) or 'none'}")
    if images.size_bytes:
        print(f"images: {format_size(images.size_bytes)}")


def _warn_of_missing_files(digests: list[str]) -> None:
    """Print a warning if the backup lacks the image files with these digests."""
    if digests:
        file_count = format_count(len(digests), "file")
        print_warnings(
            WarningKind.SAVED_WITHOUT_IMAGES.describe(
                f"it lacks {file_count} of images, which no node had: see 'swarmlet image ls'"
            )
        )


@app.command()
def recipients(
    keys: Annotated[list[str] | None, typer.Argument(metavar="KEY", help="age public keys (age1…).")] = None,
    none: Annotated[bool, typer.Option("--none", help="Remove all recipients.")] = False,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Show or replace the age keys that can decrypt future backups."""
    if keys and none:
        raise typer.BadParameter("pass recipients or --none, not both")
    if any(not key.startswith("age1") for key in keys or ()):
        raise typer.BadParameter("expected the public key that age-keygen prints, age1…")
    client = connect()
    if keys or none:
        # `model_construct` leaves the validation to the server.
        request = Destruction(SET_RECIPIENTS, body=BackupRecipientsRequest.model_construct(recipients=keys or []))
        question = "Replace the keys that can decrypt future backups?"
        destroy(client, request, question, yes=yes, asks_if_lossless=False)
    view = client.latest.call(GET_RECIPIENTS)
    print_result(view, view.recipients or "none")
