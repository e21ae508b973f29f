"""`swarmlet access`: tokens and client certificates for the API; and `swarmlet whoami`."""

import sys
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.schema import access as schema
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import is_for_programs, report
from swarmlet.cli.words import checked_request, duration_s
from swarmlet.errors import Failed
from swarmlet.model.access import AccessGrant, AccessRole

access_app = typer.Typer(no_args_is_help=True, help="Who may use the API: issue, list and revoke credentials.")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Whose it is, as the audit log shows it.")]
RoleOption = Annotated[AccessRole, typer.Option("--role", help="What it may do.")]
StacksOption = Annotated[
    list[str] | None,
    typer.Option(
        "--stack", metavar="PATTERN", help="Only in these stacks, like 'shop-*'.", autocompletion=names_of("stacks")
    ),
]
RightsOption = Annotated[
    list[str] | None, typer.Option("--allow", metavar="RIGHT", help="Besides the role: exec, read-secrets.")
]
TtlOption = Annotated[
    str, typer.Option("--ttl", metavar="DURATION", help="How long it is valid, like 12h or 30d; 365d at most.")
]


def whoami() -> None:
    """Who you are to the cluster, and your roles."""
    view = connect().access.whoami()
    roles = "; ".join(str(AccessGrant(**each.model_dump())) for each in view.grants)
    report(view, f"{view.name}: {roles}" + (f", until {_minute(view.expires_at)}" if view.expires_at else ""))


@access_app.command()
def token(
    name: NameArgument,
    role: RoleOption,
    stacks: StacksOption = None,
    rights: RightsOption = None,
    ttl: TtlOption = "720h",
    _dry_run: DryRunOption = False,
) -> None:
    """Make a token for SWARMLET_TOKEN. It is printed only this once."""
    wanted = checked_request(
        schema.CredentialRequest, name=name, role=role, stacks=stacks, rights=rights, ttl_s=duration_s(ttl)
    )
    issued = connect().access.issue_token(wanted)
    report(issued, issued.credential)
    if not is_for_programs():
        print(f"the token of {name} expires at {_minute(issued.expires_at)}", file=sys.stderr)


@access_app.command()
def certificate(
    name: NameArgument,
    role: RoleOption,
    csr: Annotated[Path, typer.Option("--csr", exists=True, help="A signing request in PEM, for a key of P-256.")],
    stacks: StacksOption = None,
    rights: RightsOption = None,
    ttl: TtlOption = "720h",
    _dry_run: DryRunOption = False,
) -> None:
    """Sign a client certificate for SWARMLET_CERT_FILE, and print it."""
    terms = {"name": name, "role": role, "stacks": stacks, "rights": rights, "ttl_s": duration_s(ttl)}
    wanted = checked_request(schema.ClientCertificateRequest, csr=csr.read_text(errors="replace"), **terms)
    issued = connect().access.issue_certificate(wanted)
    report(issued, issued.credential.splitlines())


@access_app.command("list")
@listing
def list_credentials() -> None:
    """All tokens and client certificates."""
    show_table(
        connect().access.list(),
        "name kind role stacks valid_until=expires_at created_by note | created=created_at",
        empty="no credential is issued: 'swarmlet access token NAME --role ROLE' makes one",
        created=lambda each: _minute(each.created_at),
        note=lambda each: "its root is outdated: issue it again" if each.is_outdated else "",
        role=lambda each: " + ".join((each.role, *each.rights)),
        stacks=lambda each: ", ".join(each.stacks) or "(the cluster)",
        valid_until=lambda each: _minute(each.expires_at),
    )


@access_app.command()
def revoke(
    name: Annotated[
        str, typer.Argument(help="As `swarmlet access list` shows it.", autocompletion=names_of("credentials"))
    ],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Make a token or a client certificate worthless. Its open streams end."""
    confirm(f"Revoke the credential {name} for good?", yes)
    reply = connect().access.revoke(name)
    report(reply, f"{name} is revoked")


@access_app.command()
def roots() -> None:
    """Print the certificates that verify the API, for SWARMLET_CA_FILE, curl or Prometheus."""
    view = connect().access.roots()
    if not view.certificates:
        raise Failed("NoAuthority", "this node has not received the cluster's CA yet: try again")
    report(view, "".join(view.certificates).splitlines())


def _minute(at: float) -> str:
    return datetime.fromtimestamp(at).astimezone().strftime("%Y-%m-%d %H:%M")
