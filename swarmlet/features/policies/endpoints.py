"""Endpoints for security policies. A scope is a stack name or `model.policy.CLUSTER_SCOPE`."""

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import Query
from swarmlet.features.policies.schema import (
    HostPathRequest,
    ImageSignerRequest,
    PolicyExceptionRequest,
    PolicyReport,
    PolicySettings,
    PolicyView,
)
from swarmlet.model.access import Permission


class ServiceQuery(Query):
    """The query parameter that limits a policy exception to one service."""

    service: str = ""


class HostPathQuery(Query):
    """The query parameter that names an allowed host path."""

    path: str


LIST_POLICIES = Endpoint("GET /v1/policies", in_any_stack(Permission.READ), reply=list[PolicyView])
CHECK_POLICIES = Endpoint("GET /v1/policy-findings", in_any_stack(Permission.INSPECT), reply=PolicyReport)
CONFIGURE_POLICY = Endpoint(
    "PATCH /v1/policies/{scope}",
    in_cluster(Permission.ADMINISTER),
    body=PolicySettings,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
)
ADD_IMAGE_SIGNER = Endpoint(
    "PUT /v1/policies/{scope}/signers/{name}",
    in_cluster(Permission.ADMINISTER),
    body=ImageSignerRequest,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
)
REMOVE_IMAGE_SIGNER = Endpoint(
    "DELETE /v1/policies/{scope}/signers/{name}",
    in_cluster(Permission.ADMINISTER),
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
    destroys=True,
)
GRANT_POLICY_EXCEPTION = Endpoint(
    "PUT /v1/policies/{scope}/exceptions/{rule}",
    in_cluster(Permission.ADMINISTER),
    body=PolicyExceptionRequest,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
)
REVOKE_POLICY_EXCEPTION = Endpoint(
    "DELETE /v1/policies/{scope}/exceptions/{rule}",
    in_cluster(Permission.ADMINISTER),
    query=ServiceQuery,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
    destroys=True,
)
ALLOW_HOST_PATH = Endpoint(
    "PUT /v1/policies/{scope}/host-paths",
    in_cluster(Permission.ADMINISTER),
    body=HostPathRequest,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
)
REVOKE_HOST_PATH = Endpoint(
    "DELETE /v1/policies/{scope}/host-paths",
    in_cluster(Permission.ADMINISTER),
    query=HostPathQuery,
    reply=PolicyReport,
    dry_run=DryRun.REPLY,
    destroys=True,
)
