"""The options that `stack export` and `stack migrate` share."""

from typing import Annotated

import typer

StorageClassOption = Annotated[str, typer.Option(metavar="NAME", help="The StorageClass, if not the default.")]
IngressClassOption = Annotated[str, typer.Option(metavar="NAME", help="The IngressClass, if not the default.")]
CertificateIssuerOption = Annotated[str, typer.Option(metavar="NAME", help="A cert-manager ClusterIssuer.")]
AllowUnprotectedOption = Annotated[
    bool, typer.Option("--allow-unprotected", help="Include routes and workloads that lose their protection.")
]
