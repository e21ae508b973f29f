"""`swarmlet cert`: with which certificates hosts answer over HTTPS. Private keys are never printed."""

from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.schema.certificates import CertificateImport, CertificateView
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import report

cert_app = typer.Typer(no_args_is_help=True, help="Certificates for HTTPS: list, import and renew them.")

HostArgument = Annotated[str, typer.Argument(metavar="HOST", help="Like shop.example.org or *.example.org.")]


@cert_app.command("list")
@listing
def list_certificates() -> None:
    """Each host's certificate: whose it is, how long it is valid, when the next one is asked for, what is wrong."""
    found = connect().certificates.list()
    show_table(
        found,
        "host from valid_until renewal=renewal_at problem | source",
        empty="no host has a certificate: give a service 'x-swarmlet: {ingress: shop.example.org}'",
        from_=_issuer,
        valid_until=lambda each: _day(each.valid_until),
        renewal=lambda each: _day(each.renewal_at),
    )


def _issuer(each: CertificateView) -> str:
    match each.source:
        case "imported":
            return f"{each.issuer} (imported)"
        case "authority":
            return "the cluster's own"
    return each.issuer


def _day(at: float | None) -> str:
    return "-" if at is None else datetime.fromtimestamp(at).astimezone().strftime("%Y-%m-%d %H:%M")


@cert_app.command("import")
def import_certificate(
    host: HostArgument,
    cert: Annotated[Path, typer.Option("--cert", exists=True, help="PEM, with its issuers' certificates.")],
    key: Annotated[Path, typer.Option("--key", exists=True, help="PEM, without a passphrase.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Serve this certificate for a host, on all nodes. Again for the next one."""
    wanted = CertificateImport(certificate=cert.read_text(errors="replace"), key=key.read_text(errors="replace"))
    reply = connect().certificates.put(host, wanted)
    report(reply, f"{host} has this certificate now")


@cert_app.command()
def remove(host: HostArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Forget an imported certificate. The host has the next best one then."""
    confirm(f"Delete the imported certificate of {host} and its key?", yes)
    reply = connect().certificates.remove(host)
    report(reply, f"the imported certificate of {host} is removed")


@cert_app.command()
def renew(host: HostArgument, _dry_run: DryRunOption = False) -> None:
    """Ask for the next certificate now, also where one was refused and the next attempt is yet to come."""
    reply = connect().certificates.renew(host)
    report(reply, "a certificate is asked for: see `swarmlet cert list`")


@cert_app.command()
def authority() -> None:
    """Print the certificate of the cluster's own authority, for browsers and programs that are to trust it."""
    print(connect().certificates.authority().certificate, end="")
