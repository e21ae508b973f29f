"""What all registry routes share: repository names, their permissions, and the specification's error format.

A caller without permission for a repository is denied before any lookup, so it cannot tell what exists there.
"""

from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet.api.access.auditing import ALREADY_AUDITED
from swarmlet.api.authorization import check_permission, principal_of
from swarmlet.api.schema import PROBLEM_TYPE, REGISTRY_ROOT, Problem
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.features.images.catalog.queries import parse_repository
from swarmlet.features.images.responses import DIGEST_HEADER, error_response
from swarmlet.model.access import Permission
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, is_pushed, owning_stack
from swarmlet.model.releases.archives import RELEASE_REPOSITORY

REPOSITORY_PATH = REGISTRY_ROOT + "{name:.+}"
VERSION_HEADER = {"Docker-Distribution-API-Version": "registry/2.0"}
LOGIN_HINT = "log in with any user name, and a token from 'swarmlet auth token' as the password"
CODES_BY_STATUS: Mapping[int, ErrorCode] = {
    HTTPStatus.UNAUTHORIZED: ErrorCode.UNAUTHORIZED,
    HTTPStatus.FORBIDDEN: ErrorCode.DENIED,
    HTTPStatus.NOT_FOUND: ErrorCode.UNSUPPORTED,
    HTTPStatus.METHOD_NOT_ALLOWED: ErrorCode.UNSUPPORTED,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: ErrorCode.MANIFEST_INVALID,  # no other body is buffered
    HTTPStatus.UNSUPPORTED_MEDIA_TYPE: ErrorCode.UNSUPPORTED,
    HTTPStatus.TOO_MANY_REQUESTS: ErrorCode.TOOMANYREQUESTS,
}


def resolve_repository(name: str) -> str:
    """Return the repository that a URL names: `STACK/NAME`, or the full name of a cached upstream repository."""
    reference = ImageReference.parse(name)
    if reference is None or not reference.registry or reference.tag or reference.digest:
        return parse_repository(name)
    if reference.registry == CLUSTER_REGISTRY:
        return parse_repository(reference.path)
    # The first component looks like a registry's host name. But so do `swarmlet.system` and a stack named `localhost`,
    # so the name means an upstream repository only if it is not valid as STACK/NAME.
    try:
        return parse_repository(name)
    except CatalogError:
        return reference.repository


def authorize_repository(request: web.Request, permission: Permission) -> str:
    """Return the repository in the request's path, or raise if the caller lacks the permission for it."""
    repository = resolve_repository(request.match_info["name"])
    stack = owning_stack(repository)
    check_permission(principal_of(request), permission, stack)
    if repository == RELEASE_REPOSITORY:  # it holds the releases of swarmlet itself, which the nodes install
        check_permission(principal_of(request), Permission.ADMINISTER)  # without a stack: cluster-wide
    # `DEPLOY` is the permission to write. Of the repositories that belong to no stack, only the cluster's own can be
    # written, and only by operators of the whole cluster.
    if permission is Permission.DEPLOY and stack is None:
        is_upstream_cache = not is_pushed(repository)
        if is_upstream_cache:
            message = f"{repository} is a read-only cache of its registry: push to STACK/NAME instead"
            raise CatalogError(ErrorCode.DENIED, message)
        check_permission(principal_of(request), Permission.OPERATE)
    return repository


def location_of(repository: str, *parts: str) -> str:
    """Return the URL path of something in a repository."""
    return REGISTRY_ROOT + "/".join((repository.removeprefix(f"{CLUSTER_REGISTRY}/"), *parts))


def created_response(repository: str, kind: str, digest: str) -> web.Response:
    """Acknowledge that a repository durably has one of its `blobs` or `manifests`."""
    headers = {"Location": location_of(repository, kind, digest), DIGEST_HEADER: digest}
    return web.Response(status=HTTPStatus.CREATED, headers=headers)


@web.middleware
async def registry_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert the problem documents of registry routes to the specification's error format."""
    if not request.path.startswith(REGISTRY_ROOT):
        return await handler(request)
    if request.path == REGISTRY_ROOT and "Authorization" not in request.headers:
        request[ALREADY_AUDITED] = True  # every client starts with this request, to learn how to authenticate
    response = await handler(request)
    if isinstance(response, web.Response) and response.content_type == PROBLEM_TYPE and response.text:
        problem = Problem.model_validate_json(response.text)
        code = ErrorCode.__members__.get(problem.title) or CODES_BY_STATUS.get(problem.status, ErrorCode.UNKNOWN)
        headers = {name: response.headers[name] for name in ("Allow", "Retry-After") if name in response.headers}
        message = problem.detail
        if code is ErrorCode.UNAUTHORIZED:
            headers["WWW-Authenticate"] = 'Basic realm="swarmlet"'
            # The API's advice, after the colon, is replaced with advice for a registry client.
            message = f"{message.partition(': ')[0]}: {LOGIN_HINT}"
        response = error_response(code, message, problem.status, headers)
    if not response.prepared:
        response.headers.update(VERSION_HEADER)
    return response
