"""The endpoints with which `swarmlet adopt` prepares the node on which it runs."""

from pydantic import Field

from swarmlet.api.endpoint import Endpoint, in_cluster
from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.access import Permission
from swarmlet.model.ids import NAME_PATTERN

PULL_TIMEOUT_S = 1800.0


class HostView(ApiModel):
    """The responding node's host."""

    node: str
    is_worker: bool
    is_rootless: bool
    boot_id: str
    """Identifies the host's present boot, by which a client can tell whether it runs on the same host."""
    volumes_directory: str


class HostPullRequest(RequestModel):
    """A request to put an image into the responding node's engine before a stack needs it."""

    stack: str = Field(pattern=NAME_PATTERN)
    image: str = Field(min_length=1, max_length=1024)


GET_HOST = Endpoint("GET /v1/host", in_cluster(Permission.ADMINISTER), reply=HostView)
PULL_TO_HOST = Endpoint(
    "PUT /v1/host/images", in_cluster(Permission.ADMINISTER), body=HostPullRequest, timeout_s=PULL_TIMEOUT_S
)
