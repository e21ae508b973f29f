"""The route of the activity feed."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.activity.endpoints import LIST_ACTIVITY, ActivityQuery, ActivityView
from swarmlet.model.access import Permission
from swarmlet.model.activity import ACTIVITY

routes = Routes()


@routes.view(LIST_ACTIVITY)
def list_activity(snapshot: ClusterSnapshot, call: Call[None, ActivityQuery]) -> list[ActivityView]:
    """List what has happened in the last 30 days, oldest first. Entries without a stack need a cluster-wide role."""
    query = call.query
    views = []
    for stored in snapshot.state.tables[ACTIVITY].objects.values():
        entry = stored.value
        is_recent = stored.created > query.after and entry.at >= (query.since or 0)
        if not is_recent or query.stack not in (None, entry.stack):
            continue
        if call.principal.has_permission(Permission.READ, entry.stack or None):
            views.append(ActivityView.from_sources(entry, revision=stored.created))
    return sorted(views, key=lambda view: (view.at, view.revision, view.text))
