"""The registry's listings of repositories, tags and referrers. Any node serves them from its replica."""

from collections.abc import Iterable

from aiohttp import web

from swarmlet.api.agent_context import AGENT
from swarmlet.api.authorization import catch_up_with_leader, principal_of, requires
from swarmlet.api.endpoint import in_any_stack
from swarmlet.api.schema import REGISTRY_ROOT
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.features.images.catalog.manifests import OCI_INDEX
from swarmlet.features.images.catalog.queries import check_digest, referrers_of
from swarmlet.features.images.registry.protocol import REPOSITORY_PATH, authorize_repository
from swarmlet.model.access import Permission
from swarmlet.model.images import CLUSTER_REGISTRY, ImageManifest, owning_stack
from swarmlet.model.state import ClusterState

NAMES_PER_PAGE_MAX = 10_000
REFERRERS_PER_PAGE_MAX = 200
"""Keeps a page below the size limit of a manifest, which clients apply to it."""

routes = web.RouteTableDef()


@routes.get(REGISTRY_ROOT)
@requires(in_any_stack(Permission.READ))
async def check_version(_request: web.Request) -> web.Response:
    """Confirm that this is a registry and that the credential is valid."""
    return web.json_response({})


@routes.get(REGISTRY_ROOT + "_catalog")
@requires(in_any_stack(Permission.READ))
async def list_repositories(request: web.Request) -> web.Response:
    """List the repositories that the caller may read."""
    principal = principal_of(request)
    state = await _read_state(request)
    visible = (name for name in state.image_manifests if principal.has_permission(Permission.READ, owning_stack(name)))
    page, headers = _paginate(request, (name.removeprefix(f"{CLUSTER_REGISTRY}/") for name in visible))
    return web.json_response({"repositories": page}, headers=headers)


@routes.get(REPOSITORY_PATH + "/tags/list")
@requires(in_any_stack(Permission.READ))
async def list_tags(request: web.Request) -> web.Response:
    """List a repository's tags."""
    repository = authorize_repository(request, Permission.READ)
    state = await _read_state(request)
    if repository not in state.image_manifests:
        raise CatalogError(ErrorCode.NAME_UNKNOWN, f"{repository} has no images: see 'swarmlet image ls'")
    page, headers = _paginate(request, state.image_tags.get(repository, ()))
    return web.json_response({"name": request.match_info["name"], "tags": page}, headers=headers)


@routes.get(REPOSITORY_PATH + "/referrers/{digest}")
@requires(in_any_stack(Permission.READ), by_voter=True)  # the annotations are encrypted
async def list_referrers(request: web.Request) -> web.Response:
    """List the repository's manifests whose subject is a digest, optionally only those of one `artifactType`."""
    repository = authorize_repository(request, Permission.READ)
    digest = check_digest(request.match_info["digest"])
    artifact_type = request.query.get("artifactType", "").replace(" ", "+")  # not all clients escape the plus sign
    state = await _read_state(request)
    referrers = {}
    for manifest in referrers_of(state, repository, digest):
        if artifact_type in ("", manifest.artifact_type):
            referrers[manifest.digest] = manifest

    page, headers = _paginate(request, referrers, REFERRERS_PER_PAGE_MAX)
    if artifact_type:
        headers["OCI-Filters-Applied"] = "artifactType"
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [_describe(referrers[name]) for name in page]}
    response = web.json_response(index, content_type=OCI_INDEX, headers=headers)
    response.charset = None  # clients compare the whole header
    return response


async def _read_state(request: web.Request) -> ClusterState:
    await catch_up_with_leader(request.app[AGENT])
    return request.app[AGENT].consensus.replica.state


def _paginate(
    request: web.Request, names: Iterable[str], count_max: int = NAMES_PER_PAGE_MAX
) -> tuple[list[str], dict[str, str]]:
    """Return the sorted names that the parameters `last` and `n` select, and the header that links to the rest."""
    count_text = request.query.get("n", str(count_max))
    last = request.query.get("last", "")
    is_number = count_text.isascii() and count_text.isdecimal()
    if not is_number or len(count_text) >= 20:  # the length is limited because `int` rejects huge numbers
        raise CatalogError(ErrorCode.UNSUPPORTED, "the parameter 'n' must be a number, at least 0", 400)
    remaining = sorted(name for name in names if name > last)
    page = remaining[: min(int(count_text), count_max)]
    if 0 < len(page) < len(remaining):
        return page, {"Link": f'<{request.rel_url.update_query(last=page[-1])}>; rel="next"'}
    return page, {}


def _describe(manifest: ImageManifest) -> dict[str, object]:
    """Return the OCI descriptor of a manifest, as an entry of the referrers index."""
    descriptor = {"mediaType": manifest.media_type, "digest": manifest.digest, "size": manifest.size_bytes}
    optional = {"artifactType": manifest.artifact_type, "annotations": manifest.annotations}
    return descriptor | {key: value for key, value in optional.items() if value}
