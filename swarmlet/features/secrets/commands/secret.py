"""`swarmlet secret`: manage the secrets that services mount, or with `--config` their configs.

A value is never an argument, where other users and the shell's history would see it.
"""

import shlex
import subprocess
import sys
from functools import partial
from getpass import getpass
from pathlib import Path
from secrets import token_hex
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_STACKS
from swarmlet.api.schema import EncryptedSecretValue
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_converged
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import AcceptRiskOption, DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, format_age, print_document, print_result
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.secrets.endpoints import CONFIGS, SECRETS, SecretEndpoints
from swarmlet.features.secrets.schema import SecretCreation, SecretGrant, SecretRotation, SecretView
from swarmlet.model.secrets import VALUE_BYTES_MAX, SecretKind, secret_id, secret_owner_stack
from swarmlet.model.signals import signal_name, signal_number
from swarmlet.model.stack_variables import GENERATED_BYTES

COMMAND_TIMEOUT_S = 300.0
"""Time limit of `--command`. It is generous because the command may prompt for a passphrase."""

app = typer.Typer(name="secret", no_args_is_help=True, help="Manage the secrets and configs that services mount.")


def _complete_names(context: typer.Context, incomplete: str) -> list[str]:
    return complete_names(_select_endpoints(context.params.get("is_config", False)).list)(context, incomplete)


def _validate_stack_patterns(context: typer.Context, stacks: list[str]) -> list[str]:
    """Validate the `--stack` patterns before the user is prompted for the value."""
    if context.resilient_parsing:  # shell completion of an incomplete command line
        return stacks
    with translate_validation_errors():
        return SecretGrant(stacks=stacks or []).stacks


NameArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="The name; STACK:NAME if it comes from a Compose file.", autocompletion=_complete_names
    ),
]
ConfigOption = Annotated[bool, typer.Option("--config", help="Work on configs instead of secrets.")]
FileOption = Annotated[
    Path | None, typer.Option("--file", help="Read the value from a file instead of standard input.")
]
CommandOption = Annotated[
    str | None, typer.Option("--command", help="Read the value from a local command, such as 'pass show db'. No shell.")
]
StacksOption = Annotated[
    list[str],
    typer.Option(
        "--stack",
        metavar="STACK",
        callback=_validate_stack_patterns,
        help="A stack that may mount it; * is a wildcard. Repeatable.",
        autocompletion=complete_names(LIST_STACKS),
    ),
]


@app.command("ls")
@listing_command
def list_secrets(is_config: ConfigOption = False) -> None:
    """List names, versions and the services that mount them. Values are not shown."""
    show_table(
        connect().call(_select_endpoints(is_config).list),
        "name version changed stacks mounted_by note",
        empty=f"none found: create one with '{_secret_kind(is_config).format_command('create')} NAME --stack STACK'",
        version=lambda secret: next(version.version for version in secret.versions if version.is_current),
        changed=lambda secret: format_age(secret.versions[0].created_at),  # the newest version is first
        stacks=lambda secret: ", ".join(secret.stacks),
        mounted_by=_format_mounting_services,
        note=lambda secret: _lost_value_note(secret, _secret_kind(is_config)),
    )


def _lost_value_note(secret: SecretView, kind: SecretKind) -> str:
    """Return a hint for the listing if a needed version can no longer be decrypted, or an empty string."""
    if any(version.is_lost and version.is_current for version in secret.versions):
        stack = secret_owner_stack(secret.name)
        step = (
            f"deploy {stack} again" if stack else f"set it again with '{kind.format_command('rotate')} {secret.name}'"
        )
        return f"its value is lost: {step}"
    services: list[str] = []
    for version in secret.versions:
        if version.is_lost:
            services += version.services
    if services:
        return f"an older version is lost: deploy {', '.join(services)} again"
    return ""


def _format_mounting_services(secret: SecretView) -> str:
    labels = []
    for version in secret.versions:
        for service in version.services:
            labels.append(service if version.is_current else f"{service} (version {version.version})")
    return ", ".join(labels)


@app.command()
def inspect(name: NameArgument, is_config: ConfigOption = False) -> None:
    """Print the versions and their users as JSON. The value is not shown."""
    kind = _secret_kind(is_config)
    for secret in connect().call(_select_endpoints(is_config).list):
        if secret.name == name:
            print_document(secret)
            return
    raise ActionFailed("NotFound", f"{kind} '{name}' not found: see '{kind.format_command('ls')}'")


@app.command()
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name that Compose files refer to.")],
    stacks: StacksOption = [],  # noqa: B006 - empty for a secret that only the cluster's settings use
    file: FileOption = None,
    command: CommandOption = None,
    generate: Annotated[bool, typer.Option("--generate", help="Store 64 random hexadecimal digits.")] = False,
    is_config: ConfigOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Store a value that Compose files can mount with 'external: true'."""
    if generate and (file is not None or command is not None):
        raise typer.BadParameter("--generate makes the value, so omit --file and --command")
    client = connect()
    kind = _secret_kind(is_config)
    plaintext = token_hex(GENERATED_BYTES).encode() if generate else _read_value(file, command)
    value = _encrypt_value(client, kind, name, plaintext)
    # Skip client-side validation, whose error messages could quote the value. The agent validates the request.
    request = SecretCreation.model_construct(value=value, stacks=stacks, is_generated=generate)
    reply = client.call(_select_endpoints(is_config).create, name, body=request)
    print_result(reply, f"{name}: created for {', '.join(stacks) or 'no stack'}")


@app.command()
def rotate(
    name: NameArgument,
    file: FileOption = None,
    command: CommandOption = None,
    signal: Annotated[
        str | None, typer.Option("--signal", help="Update the files in place and send this signal, such as HUP.")
    ] = None,
    accept_risk: AcceptRiskOption = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    force: ForceOption = False,
    is_config: ConfigOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Store a new version, then roll out or signal the services that mount it."""
    signal_code = 0 if signal is None else signal_number(signal)
    if signal_code is None:
        raise typer.BadParameter(
            f"{signal} is not a valid signal, expected a name like HUP or USR1", param_hint="--signal"
        )
    client = connect()
    kind = _secret_kind(is_config)
    progress = ProgressPrinter()
    value = _encrypt_value(client, kind, name, _read_value(file, command))
    # Skip client-side validation, whose error messages could quote the value. The agent validates the request.
    request = SecretRotation.model_construct(value=value, signal=signal_code, accepted_risks=accept_risk or [])
    rotation = Destruction(_select_endpoints(is_config).rotate, name, body=request)
    reply = destroy(client, rotation, f"Replace the {kind} {name}?", yes=yes, force=force, asks_if_lossless=False)

    if not detach:
        for service, revision in reply.revisions.items():
            poll = partial(client.latest.call, GET_SERVICE, service)
            if not poll().is_stopped:
                wait_converged(poll, timeout, progress, {service: revision})

    messages = [f"{name}: {'rotated' if reply.changed else 'it has that value already'}"]
    if signal_code and reply.changed:
        messages.append(f"its tasks get the new file and {signal_name(signal_code)}")
    if reply.revisions:
        messages.append(f"{'rolling' if detach else 'rolled'} out {', '.join(reply.revisions)}")
    print_result(reply, "; ".join(messages))


@app.command()
def allow(
    name: NameArgument, stacks: StacksOption, is_config: ConfigOption = False, _dry_run: DryRunOption = False
) -> None:
    """Replace the list of stacks that may mount it."""
    reply = connect().call(_select_endpoints(is_config).share, name, body=SecretGrant(stacks=stacks))
    print_result(reply, f"{name}: allowed for {', '.join(stacks)}")


@app.command()
def reveal(name: NameArgument, is_config: ConfigOption = False) -> None:
    """Print the current value. Requires the read-secrets permission, and is audited."""
    from swarmlet.features.secrets.client import reveal_secret

    sys.stdout.buffer.write(reveal_secret(connect().latest, _select_endpoints(is_config), name))


@app.command("rm")
def remove(
    name: NameArgument,
    yes: YesOption = False,
    force: ForceOption = False,
    is_config: ConfigOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Delete all versions. Fails while a service mounts it."""
    reply = destroy(
        connect(),
        Destruction(_select_endpoints(is_config).remove, name),
        f"Delete the {_secret_kind(is_config)} {name} with all its versions?",
        yes=yes,
        force=force,
    )
    print_result(reply, f"{name}: removed")


def _select_endpoints(is_config: bool) -> SecretEndpoints:
    return CONFIGS if is_config else SECRETS


def _secret_kind(is_config: bool) -> SecretKind:
    return SecretKind.CONFIG if is_config else SecretKind.SECRET


def _encrypt_value(client: ApiClient, kind: SecretKind, name: str, value: bytes) -> EncryptedSecretValue:
    from swarmlet.features.secrets.client import encrypt_secret_value, fetch_encryption_keys

    return encrypt_secret_value(fetch_encryption_keys(client), secret_id(kind, name), value)


def _read_value(file: Path | None, command: str | None) -> bytes:
    """Read a value from a file, a command's output, a prompt or standard input, and check its size."""
    if file is not None and command is not None:
        raise typer.BadParameter("pass --file or --command, not both")
    if command is not None:
        value = _read_command_output(command)
    elif file is not None:
        with file.open("rb") as opened:
            value = opened.read(VALUE_BYTES_MAX + 1)
    else:
        value = getpass("Value: ").encode() if sys.stdin.isatty() else sys.stdin.buffer.read(VALUE_BYTES_MAX + 1)

    if not value:
        raise ActionFailed(
            "NoValue", "the value is empty, so nothing was stored: did the command before the pipe fail?"
        )
    if len(value) > VALUE_BYTES_MAX:
        raise ActionFailed("TooLarge", f"the value has more than {VALUE_BYTES_MAX:,} bytes: use a volume")
    return value


def _read_command_output(command: str) -> bytes:
    """Run a command and return its standard output without the final newline, like a shell's `$(…)`."""
    try:
        words = shlex.split(command) or [""]  # an empty command then fails with `OSError`, not `IndexError`
        process = subprocess.run(words, stdout=subprocess.PIPE, timeout=COMMAND_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        raise ActionFailed("CommandFailed", f"--command did not finish within {COMMAND_TIMEOUT_S:g} s") from None
    except (OSError, ValueError) as error:
        raise ActionFailed("CommandFailed", f"--command can't be run: {error}") from None
    if process.returncode:
        raise ActionFailed("CommandFailed", f"--command exited with status {process.returncode}, so nothing was stored")
    return process.stdout.removesuffix(b"\n")
