"""Endpoints for the ingress and its TLS certificates."""

import re
from typing import Annotated

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import InvalidQuery, Query, query_validator
from swarmlet.features.ingress.schema.certificates import CertificateImport, CertificateView, IngressCaView
from swarmlet.features.ingress.schema.ingress import IngressView
from swarmlet.model.access import Permission

DOMAIN = re.compile(r"[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63}){0,9}")


def _parse_domains(text: str, name: str) -> str:
    if not all(map(DOMAIN.fullmatch, text.split(","))):
        raise InvalidQuery(f"{name} is {text!r}; expected lower-case domains, such as internal,example.com")
    return text


class DomainsQuery(Query):
    """The query parameter that limits a CA certificate to comma-separated domains."""

    domains: Annotated[str | None, query_validator(_parse_domains)] = None


GET_INGRESS = Endpoint("GET /v1/ingress", in_any_stack(Permission.READ), reply=IngressView)

LIST_CERTIFICATES = Endpoint("GET /v1/certificates", in_cluster(Permission.READ), reply=list[CertificateView])
IMPORT_CERTIFICATE = Endpoint(
    "PUT /v1/certificates/{host}", in_cluster(Permission.OPERATE), body=CertificateImport, dry_run=DryRun.PLAN
)
REMOVE_CERTIFICATE = Endpoint(
    "DELETE /v1/certificates/{host}", in_cluster(Permission.OPERATE), dry_run=DryRun.PLAN, destroys=True
)
RENEW_CERTIFICATE = Endpoint("POST /v1/certificates/{host}/renew", in_cluster(Permission.OPERATE), dry_run=DryRun.PLAN)
GET_INGRESS_CA = Endpoint(
    "GET /v1/certificate-authority", in_any_stack(Permission.READ), query=DomainsQuery, reply=IngressCaView
)
