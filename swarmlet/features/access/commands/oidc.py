"""`swarmlet auth oidc`: configure the OpenID Connect provider, and map its claims to roles."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import read_text
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import is_machine_readable, print_result
from swarmlet.errors import ActionFailed
from swarmlet.features.access.commands.role_options import PermissionsOption, RoleOption, StacksOption
from swarmlet.features.access.endpoints import (
    GET_OIDC_PROVIDER,
    REMOVE_ROLE_MAPPING,
    SET_OIDC_PROVIDER,
    SET_ROLE_MAPPING,
    UNSET_OIDC_PROVIDER,
)
from swarmlet.features.access.schema.oidc import ClaimMappingRequest, OidcProviderRequest

app = typer.Typer(name="oidc", no_args_is_help=True, help="Configure single sign-on with OpenID Connect.")
MappingArgument = Annotated[str, typer.Argument(metavar="NAME", help="The mapping's name.")]


@app.command()
@listing_command
def inspect() -> None:
    """Show the provider and the role mappings."""
    view = connect().call(GET_OIDC_PROVIDER)
    if not is_machine_readable():
        print(f"{view.client.issuer}, client {view.client.client_id}; users are identified by {view.username_claim}")
        if view.trusts_emails:
            print("emails without email_verified are trusted")
    show_table(
        view.mappings,
        "name claim value role=grant",
        whole=view,
        empty="no role mappings: see 'swarmlet auth oidc map'",
    )


@app.command("set")
def set_provider(
    issuer: Annotated[str, typer.Argument(help="The issuer URL, exactly as it appears in tokens.")],
    client_id: Annotated[str, typer.Option(help="A public client with the device flow, used only by this cluster.")],
    scopes: Annotated[
        list[str] | None,
        typer.Option(
            "--scope", help="Scopes besides openid. Default: email, and profile, groups and offline_access if offered."
        ),
    ] = None,
    username_claim: Annotated[str, typer.Option(help="The claim that identifies users in the audit log.")] = "email",
    trust_emails: Annotated[
        bool, typer.Option("--trust-emails", help="Accept emails without email_verified. Users must not choose theirs.")
    ] = False,
    ca_file: Annotated[Path | None, typer.Option(exists=True, help="CA certificate of a private provider.")] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Set the provider. Users have no role until a mapping grants one."""
    client: dict[str, object] = {"issuer": issuer, "client_id": client_id}
    if ca_file:
        client["ca"] = read_text(ca_file)
        if "PRIVATE KEY" in str(client["ca"]):
            raise ActionFailed(
                "BadOption", f"{ca_file} contains a private key, which would become public: pass only the certificate"
            )
        if "BEGIN CERTIFICATE" not in str(client["ca"]):
            raise ActionFailed(
                "BadOption", f"{ca_file} contains no certificate: pass the provider's CA certificate in PEM"
            )
    if scopes:
        client["scopes"] = list(dict.fromkeys(["openid", *scopes]))
    request = build_validated_request(
        OidcProviderRequest, client=client, username_claim=username_claim, trusts_emails=trust_emails
    )
    print_result(connect().call(SET_OIDC_PROVIDER, body=request), f"users log in at {issuer}")


@app.command()
def unset(yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Remove the provider and all mappings. All logins end."""
    reply = destroy(
        connect(),
        Destruction(UNSET_OIDC_PROVIDER),
        "Remove the provider and all mappings, and log out all users?",
        yes=yes,
    )
    print_result(reply, "OIDC login is disabled")


@app.command("map")
def set_mapping(
    name: MappingArgument,
    claim: Annotated[str, typer.Argument(metavar="CLAIM=VALUE", help="Such as groups=shop or email=ada@example.org.")],
    role: RoleOption,
    stacks: StacksOption = None,
    permissions: PermissionsOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Grant a role to all users who have a claim."""
    key, _, value = claim.partition("=")
    if not value:
        raise ActionFailed("BadOption", f"{claim!r} has no value: expected CLAIM=VALUE, like groups=shop")
    grant = {"role": role, "stacks": stacks or (), "permissions": permissions or ()}
    request = build_validated_request(ClaimMappingRequest, claim=key, value=value, grant=grant)
    reply = connect().call(SET_ROLE_MAPPING, name, body=request)
    print_result(reply, f"users with {claim} are {request.grant}")


@app.command()
def unmap(name: MappingArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Remove a mapping. Logged-in users lose its role too."""
    reply = destroy(connect(), Destruction(REMOVE_ROLE_MAPPING, name), f"Remove the mapping {name}?", yes=yes)
    print_result(reply, f"mapping {name} is removed")
