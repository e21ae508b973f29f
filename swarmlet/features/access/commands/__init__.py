"""`swarmlet auth`: log in, manage API credentials, and read the audit log."""

import asyncio
import os
import re
import sys
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet._util.text_files import read_text
from swarmlet.cli.arguments import build_validated_request, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy, destroy_all
from swarmlet.cli.options import CONTEXT, DryRunOption, YesOption, confirm
from swarmlet.cli.output import format_time, is_machine_readable, print_result, print_warnings
from swarmlet.client import ApiClient
from swarmlet.client.contexts import LOCAL, SavedLogin, edit_contexts, read_contexts, select_context
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.access.commands import audit, oidc
from swarmlet.features.access.commands.context import context_view
from swarmlet.features.access.commands.opening import preparing_api
from swarmlet.features.access.commands.role_options import PermissionsOption, RoleOption, StacksOption
from swarmlet.features.access.endpoints import (
    GET_CA_ROOTS,
    GET_OIDC_CLIENT,
    ISSUE_CLIENT_CERTIFICATE,
    ISSUE_TOKEN,
    LIST_CREDENTIALS,
    REVOKE_CREDENTIAL,
    WHOAMI,
)
from swarmlet.features.access.schema import credentials as schema
from swarmlet.model.access import AccessGrant
from swarmlet.model.warnings import WarningKind

if TYPE_CHECKING:
    from swarmlet.api.oidc.device_flow import DeviceCode


app = typer.Typer(name="auth", no_args_is_help=True, help="Log in, manage API credentials and read the audit log.")
app.add_typer(oidc.app)
app.add_typer(audit.app)
SECURE_ADDRESS = re.compile(r"(https://|ssh://|unix:).*|http://(localhost|127(\.[0-9]+){3}|\[::1\])(:[0-9]+)?/?")
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name shown in the audit log.")]
TtlOption = Annotated[
    str, typer.Option("--ttl", metavar="DURATION", help="Lifetime, such as 12h or 30d; at most 365d.")
]


@app.command()
def login() -> None:
    """Log in to the current context's cluster with OpenID Connect.

    Confirm the printed code in a browser, on any device.
    """
    from swarmlet.api.oidc.device_flow import log_in
    from swarmlet.outbound.rules import OutboundRules

    name = _require_context_name()
    context = read_contexts().get_context(name).model_copy(update={"login": None})
    for address in context.addresses:
        if not SECURE_ADDRESS.fullmatch(address):
            raise ActionFailed(
                "NotEncrypted", f"{address} would get your token unencrypted: add a context with https://"
            )
    if context.token is not None:
        raise ActionFailed("HasToken", f"the context {name!r} has a token: to log in, create a context without one")

    oidc_client = ApiClient.from_context(name, context).call(GET_OIDC_CLIENT)
    print(f"logging in at {oidc_client.issuer} for the client {oidc_client.client_id}", file=sys.stderr)
    tokens = asyncio.run(log_in(OutboundRules.for_cli(os.environ), oidc_client, _print_device_code))

    # The login is saved only after the cluster has accepted its token.
    context_login = SavedLogin.from_tokens(oidc_client, tokens)
    trial_context = context.model_copy(update={"token": context_login.bearer_token})
    identity = ApiClient.from_context(name, trial_context).call(WHOAMI)
    context.login = context_login
    with edit_contexts() as saved:
        saved.contexts[name] = context

    roles = "; ".join(str(AccessGrant(**grant.model_dump())) for grant in identity.grants)
    print_result(identity, f"logged in to {name} as {identity.name}: {roles}")


@app.command()
def logout() -> None:
    """Log out and revoke the refresh token."""
    from swarmlet.api.oidc.device_flow import revoke
    from swarmlet.outbound.rules import OutboundRules

    name = _require_context_name()
    with edit_contexts() as saved:
        context = saved.get_context(name)
        previous_login, context.login = context.login, None
    if previous_login is not None and previous_login.refresh_token:
        try:
            asyncio.run(revoke(OutboundRules.for_cli(os.environ), previous_login.client, previous_login.refresh_token))
        except SwarmletError as error:
            print_warnings(
                WarningKind.TOKEN_NOT_REVOKED.describe(
                    f"the refresh token is not revoked ({error}): end the session there"
                )
            )
    print_result(
        context_view(saved, name), f"logged out of {name}" if previous_login else f"you were not logged in to {name}"
    )


@app.command()
def whoami() -> None:
    """Show your identity and roles."""
    view = connect().call(WHOAMI)
    roles = "; ".join(str(AccessGrant(**grant.model_dump())) for grant in view.grants)
    expiry = f", until {format_time(view.expires_at)}" if view.expires_at else ""
    print_result(view, f"{view.name}: {roles}{expiry}")


@app.command("ls")
@listing_command
def list_credentials() -> None:
    """List API tokens and client certificates."""
    show_table(
        connect().call(LIST_CREDENTIALS),
        "name kind role stacks valid_until=expires_at created_by note | created=created_at",
        empty="no credentials: create one with 'swarmlet auth token NAME --role ROLE'",
        created=lambda credential: format_time(credential.created_at),
        note=lambda credential: "its root CA is outdated: issue it again" if credential.is_outdated else "",
        role=lambda credential: " + ".join((credential.role, *credential.permissions)),
        stacks=lambda credential: ", ".join(credential.stacks) or "(the cluster)",
        valid_until=lambda credential: format_time(credential.expires_at),
    )


@app.command()
def token(
    name: NameArgument,
    role: RoleOption,
    stacks: StacksOption = None,
    permissions: PermissionsOption = None,
    ttl: TtlOption = "720h",
    _dry_run: DryRunOption = False,
) -> None:
    """Create an API token for SWARMLET_TOKEN. It is printed only once.

    If the API is closed to other machines, this offers to open it, or says how.
    """
    request = build_validated_request(
        schema.CredentialRequest,
        name=name,
        role=role,
        stacks=stacks,
        permissions=permissions,
        ttl_s=parse_duration_s(ttl),
    )
    client = connect()
    issued = client.call(ISSUE_TOKEN, body=request)
    with preparing_api(client, "token"):
        print_result(issued, issued.credential)
    if not is_machine_readable():
        print(f"the token of {name} expires at {format_time(issued.expires_at)}", file=sys.stderr)


@app.command()
def certificate(
    name: NameArgument,
    role: RoleOption,
    csr: Annotated[Path, typer.Option("--csr", exists=True, help="A PEM certificate signing request for a P-256 key.")],
    stacks: StacksOption = None,
    permissions: PermissionsOption = None,
    ttl: TtlOption = "720h",
    _dry_run: DryRunOption = False,
) -> None:
    """Sign and print a client certificate for SWARMLET_CERT_FILE."""
    fields = {"name": name, "role": role, "stacks": stacks, "permissions": permissions, "ttl_s": parse_duration_s(ttl)}
    request = build_validated_request(schema.ClientCertificateRequest, csr=read_text(csr), **fields)
    client = connect()
    issued = client.call(ISSUE_CLIENT_CERTIFICATE, body=request)
    with preparing_api(client, "certificate"):
        print_result(issued, issued.credential.splitlines())


@app.command("rm")
def revoke(
    name: Annotated[
        str, typer.Argument(help="The credential's name.", autocompletion=complete_names(LIST_CREDENTIALS))
    ],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Revoke an API token or client certificate, and close its open streams."""
    reply = destroy(
        connect(), Destruction(REVOKE_CREDENTIAL, name), f"Permanently revoke the credential {name}?", yes=yes
    )
    print_result(reply, f"{name} is revoked")


@app.command()
def roots() -> None:
    """Print the API's CA certificates, for SWARMLET_CA_FILE, curl or Prometheus."""
    view = connect().call(GET_CA_ROOTS)
    if not view.certificates:
        raise ActionFailed("NoCa", "this node has not received the cluster's CA yet: try again")
    print_result(view, "".join(view.certificates).splitlines())


def _require_context_name() -> str:
    if (name := select_context(CONTEXT.get())) is None or name == LOCAL:
        message = "logging in requires a context: run 'swarmlet context create NAME ADDRESS --ca-file FILE', and use it"
        raise ActionFailed("NoContext", message)
    return name


def _print_device_code(code: "DeviceCode") -> None:
    message = f"open {code.verification_uri_complete or code.verification_uri} and confirm the code {code.user_code}"
    print(escape_unprintable(message), file=sys.stderr, flush=True)
