"""Endpoints for the cluster's status, events, nodes (by name or id), voters, CA, settings and store."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.endpoint import ANONYMOUS, DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import Flag, Query, ReadQuery, WholeNumber
from swarmlet.api.schema import KeyListing
from swarmlet.api.schema.nodes import NodeView
from swarmlet.features.nodes.schema.cluster import (
    EVENTS_TYPE,
    DrainRequest,
    EventView,
    NodeChange,
    ProxyTrafficView,
    RebalanceReply,
    RebalanceRequest,
    RoleChange,
    RoleChangeReply,
    StatusView,
    VotersReply,
    VotersRequest,
    VotersView,
)
from swarmlet.features.nodes.schema.identity import (
    CaRotationRequest,
    CaView,
    JoinTokenRequest,
    JoinTokenView,
    NewJoinToken,
)
from swarmlet.features.nodes.schema.settings import SettingsChange, SettingView
from swarmlet.model.access import Permission


class EventsQuery(Query):
    """The query parameter that gives the revision after which the event stream resumes."""

    from_: Annotated[WholeNumber | None, Field(alias="from")] = None


VOTERS_SUBJECT = "the other voters"
"""The subject of the loss that says that a node's removal leaves a single voter."""


class NodeRemovalQuery(Query):
    """The query parameter of a node's removal."""

    after_drain: Flag = False
    """Only for a dry run: list the losses that would remain after a drain."""


class NodeQuery(Query):
    """The query parameter that selects a node."""

    node: str | None = None


BACKUP_MEDIA_TYPE = "application/vnd.swarmlet.backup"
PAGE_MAX = 1_000
"""The most keys per page. Clients continue with `after`."""


class PageQuery(Query):
    """The query parameters that filter and paginate a key listing."""

    prefix: str = ""
    after: str | None = None
    limit: WholeNumber = PAGE_MAX


class StateBackupQuery(ReadQuery):
    """The query parameter that selects a backup's content."""

    without_images: Flag = False
    """Leave out the files of pushed and loaded images."""


CHECK_HEALTH = Endpoint("GET /healthz", ANONYMOUS, reply=bytes)
GET_STATUS = Endpoint("GET /v1/status", in_any_stack(Permission.READ), reply=StatusView)

STREAM_EVENTS = Endpoint(
    "GET /v1/events",
    in_any_stack(Permission.READ),
    query=EventsQuery,
    reply=EventView,
    timeout_s=60,
    produces=(EVENTS_TYPE,),
)
"""The timeout is longer than the interval of keep-alives."""

GET_NODE = Endpoint("GET /v1/nodes/{node}", in_cluster(Permission.READ), reply=NodeView)
CHANGE_NODE = Endpoint("PATCH /v1/nodes/{node}", in_cluster(Permission.OPERATE), body=NodeChange, dry_run=DryRun.PLAN)
DRAIN_NODE = Endpoint(
    "PUT /v1/nodes/{node}/drain", in_cluster(Permission.OPERATE), body=DrainRequest, dry_run=DryRun.PLAN, destroys=True
)
LIST_TRAFFIC = Endpoint("GET /v1/traffic", in_cluster(Permission.READ), query=NodeQuery, reply=list[ProxyTrafficView])
FORGET_NODE = Endpoint(
    "DELETE /v1/nodes/{node}",
    in_cluster(Permission.OPERATE),
    reply=RoleChangeReply,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet machine ls",
)
REMOVE_NODE = Endpoint(
    "POST /v1/nodes/{node}/remove",
    in_cluster(Permission.ADMINISTER),
    query=NodeRemovalQuery,
    reply=RoleChangeReply,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet machine ls",
)
SET_NODE_ROLE = Endpoint(
    "PUT /v1/nodes/{node}/role",
    in_cluster(Permission.ADMINISTER),
    body=RoleChange,
    reply=RoleChangeReply,
    dry_run=DryRun.PLAN,
)
REBALANCE_CLUSTER = Endpoint(
    "POST /v1/rebalance",
    in_cluster(Permission.OPERATE),
    body=RebalanceRequest,
    reply=RebalanceReply,
    dry_run=DryRun.REPLY,
    shown_by="swarmlet cluster rebalance --dry-run",
    destroys=True,
)

GET_VOTERS = Endpoint("GET /v1/voters", in_cluster(Permission.READ), query=ReadQuery, reply=VotersView)
SET_VOTERS = Endpoint(
    "PUT /v1/voters", in_cluster(Permission.ADMINISTER), body=VotersRequest, reply=VotersReply, dry_run=DryRun.PLAN
)

LIST_JOIN_TOKENS = Endpoint("GET /v1/join-tokens", in_cluster(Permission.ADMINISTER), reply=list[JoinTokenView])
CREATE_JOIN_TOKEN = Endpoint(
    "POST /v1/join-tokens",
    in_cluster(Permission.ADMINISTER),
    body=JoinTokenRequest,
    reply=NewJoinToken,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet cluster join-token ls",
)
REVOKE_JOIN_TOKEN = Endpoint(
    "DELETE /v1/join-tokens/{id}", in_cluster(Permission.ADMINISTER), dry_run=DryRun.PLAN, destroys=True
)
GET_CA = Endpoint("GET /v1/ca", in_cluster(Permission.READ), reply=CaView)
ROTATE_CA = Endpoint(
    "POST /v1/ca/rotate",
    in_cluster(Permission.ADMINISTER),
    body=CaRotationRequest,
    reply=CaView,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet cluster ca status",
)

LIST_SETTINGS = Endpoint("GET /v1/settings", in_cluster(Permission.ADMINISTER), reply=list[SettingView])
CHANGE_SETTINGS = Endpoint(
    "PATCH /v1/settings", in_cluster(Permission.ADMINISTER), body=SettingsChange, dry_run=DryRun.PLAN, destroys=True
)

LIST_OBJECTS = Endpoint("GET /v1/objects/{kind}", in_cluster(Permission.OPERATE), query=PageQuery, reply=KeyListing)
DOWNLOAD_STATE_BACKUP = Endpoint(
    "GET /v1/backup",
    in_cluster(Permission.ADMINISTER),
    query=StateBackupQuery,
    reply=bytes,
    timeout_s=600,
    produces=(BACKUP_MEDIA_TYPE,),
)
"""The timeout is long because the response pauses while the node fetches an image layer from another node."""

GET_OPENAPI_DOCUMENT = Endpoint("GET /v1/openapi.json", in_any_stack(Permission.READ), reply=bytes)
