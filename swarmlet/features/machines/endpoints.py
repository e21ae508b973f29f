"""Endpoints for cluster checks, releases, upgrades and reboots."""

from swarmlet.api.endpoint import DryRun, Endpoint, in_cluster
from swarmlet.features.machines.schema.doctor import CheckResultView, ProbeReply, ProbeRequest
from swarmlet.features.machines.schema.pools import NodePoolRequest, NodePoolView
from swarmlet.features.machines.schema.reboots import RebootPlanView, RebootRequest, RebootView
from swarmlet.features.machines.schema.releases import ReleaseRequest, ReleasesView
from swarmlet.features.machines.schema.upgrades import UpgradePlanView, UpgradeRequest, UpgradeView
from swarmlet.model.access import Permission

EXAMINE_CLUSTER = Endpoint("GET /v1/doctor", in_cluster(Permission.OPERATE), reply=list[CheckResultView], timeout_s=30)
SEND_PROBES = Endpoint(
    "POST /v1/doctor/probes", in_cluster(Permission.ADMINISTER), body=ProbeRequest, reply=ProbeReply, timeout_s=30
)

GET_RELEASES = Endpoint("GET /v1/releases", in_cluster(Permission.ADMINISTER), reply=ReleasesView)
RECORD_RELEASE = Endpoint(
    "POST /v1/releases", in_cluster(Permission.ADMINISTER), body=ReleaseRequest, reply=ReleasesView, timeout_s=60
)

GET_UPGRADE = Endpoint("GET /v1/upgrade", in_cluster(Permission.ADMINISTER), reply=UpgradeView)
PLAN_UPGRADE = Endpoint("GET /v1/upgrade/plan", in_cluster(Permission.ADMINISTER), reply=UpgradePlanView, timeout_s=60)
START_UPGRADE = Endpoint(
    "POST /v1/upgrade",
    in_cluster(Permission.ADMINISTER),
    body=UpgradeRequest,
    reply=UpgradeView,
    shown_by="swarmlet cluster upgrade --status",
    timeout_s=60,
)
ABORT_UPGRADE = Endpoint(
    "DELETE /v1/upgrade",
    in_cluster(Permission.ADMINISTER),
    reply=UpgradeView,
    shown_by="swarmlet cluster upgrade --status",
)

GET_REBOOT = Endpoint("GET /v1/reboot", in_cluster(Permission.ADMINISTER), reply=RebootView)
PLAN_REBOOT = Endpoint("GET /v1/reboot/plan", in_cluster(Permission.ADMINISTER), reply=RebootPlanView, timeout_s=60)
START_REBOOT = Endpoint(
    "POST /v1/reboot",
    in_cluster(Permission.ADMINISTER),
    body=RebootRequest,
    reply=RebootView,
    shown_by="swarmlet status",
    timeout_s=60,
)
ABORT_REBOOT = Endpoint(
    "DELETE /v1/reboot", in_cluster(Permission.ADMINISTER), reply=RebootView, shown_by="swarmlet status"
)

# The pools feature serves these. They are declared here because `machine ls` and `rm` list the pools.
LIST_NODE_POOLS = Endpoint("GET /v1/node-pools", in_cluster(Permission.READ), reply=list[NodePoolView])
SET_NODE_POOL = Endpoint(
    "PUT /v1/node-pools/{pool}",
    in_cluster(Permission.ADMINISTER),
    body=NodePoolRequest,
    dry_run=DryRun.PLAN,
    timeout_s=70,
)
"""The timeout is long because saving a pool waits for its cloud provider to check the settings."""
