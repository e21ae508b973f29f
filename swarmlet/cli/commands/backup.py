"""`swarmlet backup`: take one from any peer, check one without a cluster, and say who can open them."""

import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from swarmlet.cli.commands.host import IdentityOption
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import counted, is_for_programs, print_record, report
from swarmlet.cluster.recovery import backup_file
from swarmlet.errors import Failed

NO_FILES = {
    "-": "a backup is not written to standard output",
    "help": "see 'swarmlet backup --help'",
    "list": "the cluster keeps no backups, they are your files",
    "ls": "the cluster keeps no backups, they are your files",
    "restore": "write 'swarmlet restore FILE'",
}
"""Words that people try after `swarmlet backup`. They must not leave a backup of that name behind."""


class _SavesByDefault(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if args and (word := args[0]) in NO_FILES:
            raise Failed("Usage", f"{NO_FILES[word]}; to save a backup as '{word}', write ./{word}")
        is_named = not args or args[0] in (*self.commands, "--help")
        return super().parse_args(ctx, args if is_named else ["save", *args])


backup_app = typer.Typer(
    cls=_SavesByDefault, no_args_is_help=True, help="Save all that the cluster has agreed on: `swarmlet backup FILE`."
)


@backup_app.command()
def save(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="Where to write it.")],
    force: Annotated[bool, typer.Option("--force", help="Replace the file if it is there.")] = False,
    local: Annotated[
        bool, typer.Option("--local", help="What the peer has, also without a leader; it may be behind.")
    ] = False,
) -> None:
    """Take a backup from any peer. Secrets, configs and private keys in it are sealed; the rest is not."""
    if not force and file.exists():
        raise Failed("NotSaved", f"{file} was not written: it is there already; --force replaces it")
    client = connect()
    try:
        head = backup_file.save(file, client.backups.take(local=local))
    except OSError as error:
        raise Failed("NotSaved", f"{file} was not written: {error.strerror or error}") from error
    if is_for_programs():
        print_record({"file": str(file), **head.shown()})
        return
    size_bytes = file.stat().st_size
    print(f"{file}: cluster {head.cluster}, store revision {head.revision}, from {head.node}, {size_bytes} bytes")
    if not client.backups.recipients().recipients:
        told = "only a voter's node.key opens its secrets: name your age key with `swarmlet backup recipients`"
        print(f"warning: {told}", file=sys.stderr)


@backup_app.command()
def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A backup.")], identity: IdentityOption = None
) -> None:
    """Check a backup, without a cluster. With --identity everything sealed in it is decrypted, and none is shown."""
    from swarmlet.cluster.recovery.sealed import verified

    found = verified(file, identity)
    if is_for_programs():
        print_record({**found._asdict(), "head": found.head.shown(), "opened": identity is not None})
        return
    stacks = counted(found.stacks, "stack")
    print(f"{file}: whole: cluster {found.head.cluster}, store revision {found.head.revision}, {stacks}")
    sealed = f"{counted(found.values, 'value')} of secrets and configs, {counted(found.private_keys, 'private key')}"
    print(f"opened: {sealed}" if identity else f"NOT opened, give --identity: {sealed}")
    print(f"recipients: {', '.join(found.recipients) or 'none'}")


@backup_app.command()
def recipients(
    keys: Annotated[list[str] | None, typer.Argument(metavar="KEY", help="Public keys of age: age1…")] = None,
    none: Annotated[bool, typer.Option("--none", help="Take all of them back.")] = False,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Show whose age keys open the secrets in backups; or name them, in the place of those before."""
    if keys and none:
        raise typer.BadParameter("give recipients or --none, not both")
    if any(not each.startswith("age1") for each in keys or ()):
        raise typer.BadParameter("write the public key that age-keygen prints, age1…")
    client = connect()
    if keys or none:
        confirm("Replace the keys that open the secrets in future backups?", yes)
        client.backups.set_recipients(keys or [])
    view = client.latest.backups.recipients()
    report(view, view.recipients or "none")
    if none:
        print("warning: only a voter's node.key opens the secrets in future backups", file=sys.stderr)
