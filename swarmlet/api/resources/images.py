"""Routes that list, inspect, tag, remove, prune, pull and load images."""

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.queries import StackQuery
from swarmlet.api.requests import ApiRoutes, parse_query
from swarmlet.api.schema import images as schema
from swarmlet.model.images import owning_stack

routes = ApiRoutes()


@routes.get_view("/v1/images", query=StackQuery, takes_long=True)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def list_images(snapshot: ClusterSnapshot, request: web.Request) -> list[schema.ImageView]:
    """List the images, or those that were pushed to one stack."""
    stack, principal = parse_query(request, StackQuery).stack, principal_of(request)
    tags = (stored.value for _, stored in sorted(snapshot.state.image_tags.items()))
    return [
        schema.ImageView.from_sources(tag, name=f"{tag.repository}:{tag.tag}", stack=owner)
        for tag in tags
        if stack in (None, owner := owning_stack(tag.repository)) and principal.has_permission(Permission.READ, owner)
    ]
