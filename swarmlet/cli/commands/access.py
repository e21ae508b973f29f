"""`swarmlet access`: tokens and client certificates for the API; and `swarmlet whoami`."""

from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic import ValidationError

from swarmlet.api.schema import Listing
from swarmlet.api.schema import access as schema
from swarmlet.cli.client import ApiClient, path_to
from swarmlet.cli.output import Failed, report, show_table
from swarmlet.cli.words import duration_s
from swarmlet.model.access import AccessGrant, AccessRole

access_app = typer.Typer(no_args_is_help=True, help="Who may use the API: issue, list and revoke credentials.")

SHOWN_BY = "swarmlet access list"
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Whose it is, as the audit log shows it.")]
RoleOption = Annotated[AccessRole, typer.Option("--role", help="What it may do.")]
StacksOption = Annotated[
    list[str] | None, typer.Option("--stack", metavar="PATTERN", help="Only in these stacks, like 'shop-*'.")
]
RightsOption = Annotated[
    list[str] | None, typer.Option("--allow", metavar="RIGHT", help="Besides the role: exec, read-secrets.")
]
TtlOption = Annotated[str, typer.Option("--ttl", help="How long it is valid; 8760h at most.")]


def whoami() -> None:
    """Who you are to the cluster, and your roles."""
    view = ApiClient.from_environment().get("/v1/whoami", schema.WhoAmIView)
    roles = "; ".join(str(AccessGrant(**each.model_dump())) for each in view.grants)
    report(view, f"{view.name}: {roles}" + (f", until {_minute(view.expires_at)}" if view.expires_at else ""))


@access_app.command()
def token(
    name: NameArgument,
    role: RoleOption,
    stacks: StacksOption = None,
    rights: RightsOption = None,
    ttl: TtlOption = "720h",
) -> None:
    """Make a token for SWARMLET_TOKEN. It is printed only this once."""
    _issue(
        "tokens", schema.CredentialRequest, name=name, role=role, stacks=stacks, rights=rights, ttl_s=duration_s(ttl)
    )


@access_app.command()
def certificate(
    name: NameArgument,
    role: RoleOption,
    csr: Annotated[Path, typer.Option("--csr", exists=True, help="A signing request in PEM, for a key of P-256.")],
    stacks: StacksOption = None,
    rights: RightsOption = None,
    ttl: TtlOption = "720h",
) -> None:
    """Sign a client certificate for SWARMLET_CERT_FILE, and print it."""
    wanted = {"name": name, "role": role, "stacks": stacks, "rights": rights, "ttl_s": duration_s(ttl)}
    _issue("certificates", schema.ClientCertificateRequest, csr=csr.read_text(errors="replace"), **wanted)


@access_app.command("list")
def list_credentials() -> None:
    """All tokens and client certificates."""
    show_table(
        ApiClient.from_environment().get("/v1/access/credentials", Listing[schema.CredentialView]).items,
        "name kind role stacks valid_until created_by",
        role=lambda each: " + ".join((each.role, *each.rights)),
        stacks=lambda each: ", ".join(each.stacks) or "(the cluster)",
        valid_until=lambda each: _minute(each.expires_at),
    )


@access_app.command()
def revoke(name: NameArgument) -> None:
    """Make a token or a client certificate worthless. Its open streams end."""
    reply = ApiClient.from_environment().write("DELETE", path_to("access", "credentials", name), shown_by=SHOWN_BY)
    report(reply, f"{name} is revoked")


@access_app.command()
def roots() -> None:
    """Print the certificates that verify the API, for SWARMLET_CA_FILE, curl or Prometheus."""
    view = ApiClient.from_environment().get(schema.ROOTS_PATH, schema.ApiRootsView)
    if not view.certificates:
        raise Failed("NoAuthority", "this cluster has no certificate authority: run 'swarmlet ca adopt'")
    report(view, "".join(view.certificates).splitlines())


def _issue(what: str, kind: type[schema.CredentialRequest], **fields: Any) -> None:
    try:
        wanted = kind(**{name: value for name, value in fields.items() if value is not None})
    except ValidationError as error:
        fault = error.errors()[0]
        raise Failed("BadCredential", f"{fault['loc'][0]}: {fault['msg']}") from error
    client = ApiClient.from_environment()
    issued = client.request("POST", path_to("access", what), schema.IssuedCredential, wanted, shown_by=SHOWN_BY)
    report(issued, issued.credential.splitlines())


def _minute(at: float) -> str:
    return datetime.fromtimestamp(at).astimezone().strftime("%Y-%m-%d %H:%M")
