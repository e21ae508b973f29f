"""`swarmlet network cert`: manage the ingress's HTTPS certificates. Private keys are never printed."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import read_text
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_time, print_result
from swarmlet.features.ingress.endpoints import (
    GET_INGRESS_CA,
    IMPORT_CERTIFICATE,
    LIST_CERTIFICATES,
    REMOVE_CERTIFICATE,
    RENEW_CERTIFICATE,
    DomainsQuery,
)
from swarmlet.features.ingress.schema.certificates import CertificateImport, CertificateView

TRUST_WORDS = {True: "yes", False: "no", None: "if its issuer is"}
app = typer.Typer(name="cert", no_args_is_help=True, help="Manage HTTPS certificates.")
HostArgument = Annotated[
    str, typer.Argument(metavar="HOST", help="A host name, such as shop.example.org or *.example.org.")
]


@app.command("ls")
@listing_command
def list_certificates() -> None:
    """List certificates with their issuer, whether browsers trust them, their expiry and next renewal."""
    certificates = connect().call(LIST_CERTIFICATES)
    show_table(
        certificates,
        "host from trusted=is_trusted valid_until renewal=renewal_at problem | source",
        empty="no certificates: add 'x-swarmlet: {ingress: shop.example.org}' to a service",
        from_=_format_issuer,
        trusted=lambda certificate: TRUST_WORDS[certificate.is_trusted],
        valid_until=lambda certificate: format_time(certificate.valid_until),
        renewal=lambda certificate: format_time(certificate.renewal_at),
    )


def _format_issuer(certificate: CertificateView) -> str:
    match certificate.source:
        case "imported":
            return f"{certificate.issuer} (imported)"
        case "internal-ca":
            return "internal CA"
    return certificate.issuer


@app.command("import")
def import_certificate(
    host: HostArgument,
    cert: Annotated[Path, typer.Option("--cert", exists=True, help="The certificate chain, in PEM.")],
    key: Annotated[Path, typer.Option("--key", exists=True, help="The unencrypted private key, in PEM.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Import or replace the certificate for a host name."""
    request = CertificateImport(certificate=read_text(cert), key=read_text(key))
    reply = connect().call(IMPORT_CERTIFICATE, host, body=request)
    print_result(reply, f"imported the certificate for {host}")


@app.command()
def renew(host: HostArgument, _dry_run: DryRunOption = False) -> None:
    """Request a new certificate as soon as the CA's rate limits allow."""
    reply = connect().call(RENEW_CERTIFICATE, host)
    print_result(reply, "a certificate was requested: see `swarmlet network cert ls`")


@app.command("rm")
def remove(host: HostArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Delete an imported certificate. The host falls back to the next best one."""
    reply = destroy(
        connect(),
        Destruction(REMOVE_CERTIFICATE, host),
        f"Delete the imported certificate of {host} and its key?",
        yes=yes,
    )
    print_result(reply, f"the imported certificate of {host} is removed")


@app.command()
def authority(
    domain: Annotated[
        list[str] | None,
        typer.Option(metavar="DOMAIN", help="Make it valid only for this domain and its subdomains. Repeatable."),
    ] = None,
    any_domain: Annotated[
        bool,
        typer.Option(
            "--any-domain",
            help="Make it valid for every website, which deployers and ingress nodes can then impersonate. "
            "Never import this into a browser or a system.",
        ),
    ] = False,
) -> None:
    """Print the certificate of the cluster's own CA, for clients to trust for some domains."""
    domains = ",".join(domain or ()) or None
    if bool(domains) == any_domain:
        raise typer.BadParameter("pass either --domain, as in '--domain internal', or --any-domain")
    reply = connect().call(GET_INGRESS_CA, query=DomainsQuery(domains=domains))
    print(reply.certificate, end="")
