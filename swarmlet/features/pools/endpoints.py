"""Endpoints for node pools."""

from swarmlet.api.endpoint import DryRun, Endpoint, in_cluster
from swarmlet.api.queries import Flag, Query
from swarmlet.features.machines.schema.pools import NodePoolView
from swarmlet.model.access import Permission


class PoolRemovalQuery(Query):
    """The query parameter that leaves a pool's servers and nodes as they are."""

    keep_servers: Flag = False


GET_NODE_POOL = Endpoint("GET /v1/node-pools/{pool}", in_cluster(Permission.READ), reply=NodePoolView)
REMOVE_NODE_POOL = Endpoint(
    "DELETE /v1/node-pools/{pool}",
    in_cluster(Permission.ADMINISTER),
    query=PoolRemovalQuery,
    dry_run=DryRun.PLAN,
    destroys=True,
)
