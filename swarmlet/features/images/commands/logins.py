"""The cluster's logins to upstream registries."""

import sys
from getpass import getpass
from typing import Annotated

import typer

from swarmlet._util.text_files import STANDARD_INPUT, read_text
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import print_result, print_warnings
from swarmlet.errors import ActionFailed
from swarmlet.features.images.endpoints import LIST_REGISTRY_LOGINS, REMOVE_REGISTRY_LOGIN, SET_REGISTRY_LOGIN
from swarmlet.features.images.schema.logins import RegistryLoginRequest
from swarmlet.model.warnings import WarningKind

RegistryArgument = Annotated[str, typer.Argument(help="HOST or HOST:PORT. Docker Hub is docker.io.")]


def login(
    registry: RegistryArgument,
    username: Annotated[
        str, typer.Option("--username", "-u", help="The user name at the registry. Asked for if omitted.")
    ] = "",
    password_stdin: Annotated[
        bool, typer.Option("--password-stdin", help="Read the password or token from standard input.")
    ] = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Store the credentials with which the cluster pulls from an upstream registry.

    They are encrypted, and only voters can read them. Every stack can then deploy the images that they give access to.
    """
    if not password_stdin and not sys.stdin.isatty():
        raise ActionFailed(
            "NoPassword", "there is no terminal to ask for the password: pipe it in, with --password-stdin"
        )
    if not username and not password_stdin:
        username = input("Username: ")
    if not username:
        raise ActionFailed("NoUsername", "the user name is missing: pass --username NAME")
    password = read_text(STANDARD_INPUT).rstrip("\r\n") if password_stdin else getpass("Password: ")
    if not password:
        raise ActionFailed("NoPassword", "the password is empty: nothing was stored")

    reply = connect().call(
        SET_REGISTRY_LOGIN, registry, body=RegistryLoginRequest(username=username, password=password)
    )
    print_result(reply, f"logged in to {registry} as {username}")
    print_warnings(WarningKind.UNCHECKED_LOGIN.describe(reply.warning))


def logout(registry: RegistryArgument, _dry_run: DryRunOption = False) -> None:
    """Delete the cluster's credentials for an upstream registry."""
    print_result(connect().call(REMOVE_REGISTRY_LOGIN, registry), f"logged out of {registry}")


@listing_command
def logins() -> None:
    """List the upstream registries that the cluster is logged in to."""
    show_table(connect().call(LIST_REGISTRY_LOGINS), "registry username")
