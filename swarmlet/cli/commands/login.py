"""`swarmlet login` and `logout` for people, and `swarmlet oidc` for the admin who lets them in."""

import asyncio
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.client.contexts import LOCAL, chosen_context
from swarmlet.api.client.contexts.file import SavedLogin, changing_contexts, read_contexts
from swarmlet.api.schema.oidc import MappingRequest, ProviderRequest
from swarmlet.cli.commands.access import RightsOption, RoleOption, StacksOption
from swarmlet.cli.commands.contexts import context_view
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import CONTEXT, DryRunOption, YesOption, confirm
from swarmlet.cli.output import is_for_programs, report
from swarmlet.cli.words import checked_request
from swarmlet.errors import Failed, SwarmletError, one_line
from swarmlet.model.access import AccessGrant

if TYPE_CHECKING:
    from swarmlet.api.oidc.device_flow import DeviceCode

oidc_app = typer.Typer(no_args_is_help=True, help="The OpenID provider by which people log in, and their roles.")

PROTECTED = re.compile(r"(https://|unix:).*|http://(localhost|127(\.[0-9]+){3}|\[::1\])(:[0-9]+)?/?")
MappingArgument = Annotated[str, typer.Argument(metavar="NAME", help="The mapping's name.")]


def login() -> None:
    """Log in to the context's cluster: confirm a code in a browser, on any device."""
    from swarmlet.api.oidc.device_flow import log_in

    name = _context_name()
    context = read_contexts().named(name).model_copy(update={"login": None})
    if plain := [each for each in context.addresses if not PROTECTED.fullmatch(each)]:
        raise Failed("NotEncrypted", f"{plain[0]} would get your token unencrypted: add a context with https://")
    if context.token is not None:
        raise Failed("HasToken", f"the context {name!r} has a token: add another one, without it, to log in")
    client = ApiClient.of_context(name, context).oidc.login_client()
    print(f"logging in at {client.issuer} for the client {client.client_id}", file=sys.stderr)
    issued = asyncio.run(log_in(client, _show_code))
    trial = context.model_copy(update={"token": issued.id_token})
    me = ApiClient.of_context(name, trial).access.whoami()
    context.login = SavedLogin.received(client, issued.id_token, issued.refresh_token)
    with changing_contexts() as saved:
        saved.contexts[name] = context
    roles = "; ".join(str(AccessGrant(**each.model_dump())) for each in me.grants)
    report(me, f"logged in to {name} as {me.name}: {roles}")


def logout() -> None:
    """Forget the context's login, and have the provider revoke its refresh token."""
    from swarmlet.api.oidc.device_flow import revoke

    name = _context_name()
    with changing_contexts() as saved:
        context = saved.named(name)
        ended, context.login = context.login, None
    if ended is not None and ended.refresh_token:
        try:
            asyncio.run(revoke(ended.client, ended.refresh_token))
        except SwarmletError as error:
            print(f"warning: the refresh token is not revoked ({error}): end the session there", file=sys.stderr)
    report(context_view(saved, name), f"logged out of {name}" if ended else f"you were not logged in to {name}")


@oidc_app.command("set")
def set_provider(
    issuer: Annotated[str, typer.Argument(help="The provider's URL, exactly as its tokens have it.")],
    client_id: Annotated[str, typer.Option(help="A public client with the device flow, for this cluster alone.")],
    scopes: Annotated[
        list[str] | None, typer.Option("--scope", help="Besides openid. Not given: email and offline_access.")
    ] = None,
    username_claim: Annotated[str, typer.Option(help="The claim that names people in the audit log.")] = "email",
    ca_file: Annotated[Path | None, typer.Option(exists=True, help="The authority of a private provider.")] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Let people log in at this provider. They have no role until a mapping gives them one."""
    client: dict[str, object] = {"issuer": issuer, "client_id": client_id}
    if ca_file:
        client["ca"] = ca_file.read_text(errors="replace")
        if "PRIVATE KEY" in str(client["ca"]):
            raise Failed("BadOption", f"{ca_file} has a private key, and would be public: give the certificate alone")
        if "BEGIN CERTIFICATE" not in str(client["ca"]):
            raise Failed("BadOption", f"{ca_file} has no certificate: give the provider's authority in PEM")
    if scopes:
        client["scopes"] = list(dict.fromkeys(["openid", *scopes]))
    wanted = checked_request(ProviderRequest, client=client, username_claim=username_claim)
    report(connect().oidc.set(wanted), f"people log in at {issuer}")


@oidc_app.command()
def unset(yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Forget the provider and all mappings. All logins end."""
    confirm("Forget the provider and all mappings, and end all logins?", yes)
    report(connect().oidc.unset(), "people no longer log in")


@oidc_app.command()
@listing
def show() -> None:
    """The provider and the mappings."""
    view = connect().oidc.get()
    if not is_for_programs():
        print(f"{view.client.issuer}, client {view.client.client_id}; people are named by {view.username_claim}")
    show_table(
        view.mappings, "name claim value role=grant", whole=view, empty="nobody has a role: see 'swarmlet oidc map'"
    )


@oidc_app.command("map")
def set_mapping(
    name: MappingArgument,
    claim: Annotated[str, typer.Argument(metavar="CLAIM=VALUE", help="Like groups=shop or email=ada@example.org.")],
    role: RoleOption,
    stacks: StacksOption = None,
    rights: RightsOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Give a role to everybody whose token has this claim."""
    key, _, value = claim.partition("=")
    if not value:
        raise Failed("BadOption", f"{claim!r} has no value: write CLAIM=VALUE, like groups=shop")
    grant = {"role": role, "stacks": stacks or (), "rights": rights or ()}
    wanted = checked_request(MappingRequest, claim=key, value=value, grant=grant)
    reply = connect().oidc.map(name, wanted)
    report(reply, f"people with {claim} are {wanted.grant}")


@oidc_app.command()
def unmap(name: MappingArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Take a mapping's role away, also from those who are logged in."""
    confirm(f"Remove the mapping {name}?", yes)
    reply = connect().oidc.unmap(name)
    report(reply, f"mapping {name} is removed")


def _context_name() -> str:
    if (name := chosen_context(CONTEXT.get())) is None or name == LOCAL:
        told = "a login belongs to a context: run 'swarmlet context add NAME ADDRESS --ca-file FILE', and use it"
        raise Failed("NoContext", told)
    return name


def _show_code(code: "DeviceCode") -> None:
    told = f"open {code.verification_uri_complete or code.verification_uri} and confirm the code {code.user_code}"
    print(one_line(told), file=sys.stderr, flush=True)
