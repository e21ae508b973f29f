"""Routes for the cluster's release archives. The registry's routes transfer their content."""

from functools import partial

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.services import ImageServices
from swarmlet.features.machines import endpoints
from swarmlet.features.machines.bootstrap.releases import build_release_change, get_releases, validate_upload
from swarmlet.features.machines.schema.releases import ReleaseRequest, ReleasesView
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

routes = Routes()


@routes.handle(endpoints.GET_RELEASES)
async def show_releases(call: Call) -> ReleasesView:
    """Return the releases that the cluster keeps."""
    await call.agent.consensus.read_barrier()
    state = call.state
    return ReleasesView.from_sources(get_releases(state))


@routes.handle(endpoints.RECORD_RELEASE)
async def record_release(call: Call[ReleaseRequest]) -> ReleasesView:
    """Validate an uploaded archive and record it as the latest upload, and optionally as the first current release."""
    agent = call.agent
    request = call.body
    await agent.consensus.read_barrier()
    release, manifest = await validate_upload(agent.get(ImageServices).distributor, request.digest)
    fields = {"uploaded": release}
    if request.make_current:
        fields["current"] = release

    def build(state: ClusterState) -> Transaction:
        current = get_releases(state).current
        if request.make_current and current is not None:
            if current.id != release.id:
                raise web.HTTPConflict(text=f"the cluster's release is {current.id}: only an upgrade changes it")
            lost_targets = set(current.targets) - set(release.targets)
            if lost_targets:
                python, architecture = min(lost_targets)
                raise web.HTTPConflict(text=f"the archive lacks Python {python} on {architecture}: add that target")
        return build_release_change(state, f"release {release.id} uploaded", call.now(), **fields)

    # The manifest is committed first, because the second transaction tags it and needs it to exist.
    await call.commit(partial(build_manifest_record, manifest=manifest))
    await call.commit(build)
    # Report this request's release, even if a concurrent upload has replaced it in the state since the commit.
    return ReleasesView.from_sources(get_releases(agent.consensus.replica.state).model_copy(update=fields))
