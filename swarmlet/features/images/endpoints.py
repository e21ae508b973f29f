"""Endpoints for images, registry logins and builds. The registry's own protocol transfers the content."""

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_cluster, in_stack
from swarmlet.api.queries import Query, StackQuery
from swarmlet.api.schema import SESSION
from swarmlet.features.images.building.core.messages import BuildRequest
from swarmlet.features.images.schema.images import (
    ImageAvailability,
    ImageDetails,
    ImageLoadRequest,
    ImagePruneReply,
    ImagePruneRequest,
    ImagePullReply,
    ImagePullRequest,
    ImageTagRequest,
    ImageView,
)
from swarmlet.features.images.schema.logins import RegistryLoginReply, RegistryLoginRequest, RegistryLoginView
from swarmlet.model.access import Permission


class ImageQuery(Query):
    """The query parameter that names an image."""

    name: str


LIST_IMAGES = Endpoint("GET /v1/images", in_any_stack(Permission.READ), query=StackQuery, reply=list[ImageView])
GET_IMAGE = Endpoint("GET /v1/images/details", in_any_stack(Permission.READ), query=ImageQuery, reply=ImageDetails)
TAG_IMAGE = Endpoint("POST /v1/images/tags", in_any_stack(Permission.DEPLOY), body=ImageTagRequest, dry_run=DryRun.PLAN)
REMOVE_IMAGE = Endpoint(
    "DELETE /v1/images/tags",
    in_any_stack(Permission.DEPLOY),
    query=ImageQuery,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet image ls",
)
PRUNE_IMAGES = Endpoint(
    "POST /v1/images/prune",
    in_cluster(Permission.OPERATE),
    body=ImagePruneRequest,
    reply=ImagePruneReply,
    dry_run=DryRun.PLAN,
    destroys=True,
    timeout_s=60,
)

PULL_IMAGE = Endpoint(
    "POST /v1/images/pull", in_cluster(Permission.OPERATE), body=ImagePullRequest, reply=ImagePullReply, timeout_s=60
)
GET_IMAGE_AVAILABILITY = Endpoint(
    "GET /v1/stacks/{stack}/image-availability",
    in_stack(Permission.DEPLOY),
    query=ImageQuery,
    reply=ImageAvailability,
    timeout_s=60,
)
LOAD_IMAGE = Endpoint("POST /v1/images/load", in_cluster(Permission.ADMINISTER), body=ImageLoadRequest, timeout_s=60)

LIST_REGISTRY_LOGINS = Endpoint(
    "GET /v1/registry-logins", in_cluster(Permission.OPERATE), reply=list[RegistryLoginView]
)
SET_REGISTRY_LOGIN = Endpoint(
    "PUT /v1/registry-logins/{registry}",
    in_cluster(Permission.OPERATE),
    body=RegistryLoginRequest,
    reply=RegistryLoginReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet image logins",
)
REMOVE_REGISTRY_LOGIN = Endpoint(
    "DELETE /v1/registry-logins/{registry}",
    in_cluster(Permission.OPERATE),
    dry_run=DryRun.PLAN,
    shown_by="swarmlet image logins",
)

BUILD_IMAGE = Endpoint(
    "POST /v1/stacks/{stack}/builds",
    in_stack(Permission.BUILD, Permission.DEPLOY),
    body=BuildRequest,
    produces=(SESSION,),
)
