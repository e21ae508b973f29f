"""The options that `kubernetes export` and `kubernetes migrate` share."""

import sys
from typing import Annotated

import typer

StorageClassOption = Annotated[str, typer.Option(metavar="NAME", help="The StorageClass, if not the default.")]
IngressClassOption = Annotated[str, typer.Option(metavar="NAME", help="The IngressClass, if not the default.")]
CertificateIssuerOption = Annotated[str, typer.Option(metavar="NAME", help="A cert-manager ClusterIssuer.")]
AllowUnprotectedOption = Annotated[
    bool, typer.Option("--allow-unprotected", help="Include routes and workloads that lose their protection.")
]


def announce_inspection(stack: str) -> None:
    """Print a notice that image inspection may be slow, if standard error is a terminal."""
    if sys.stderr.isatty():
        print(f"{stack}: inspecting its images, which can take minutes", file=sys.stderr)
