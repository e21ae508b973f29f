"""The route of the activity feed."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.activity.endpoints import LIST_ACTIVITY, ActivityQuery, ActivityView
from swarmlet.features.activity.unstored import UnstoredEvents
from swarmlet.model.access import Permission
from swarmlet.model.activity import ACTIVITY

routes = Routes()


@routes.view(LIST_ACTIVITY)
def list_activity(snapshot: ClusterSnapshot, call: Call[None, ActivityQuery]) -> list[ActivityView]:
    """List what has happened in the last 30 days, oldest first. Entries without a stack need a cluster-wide role."""
    query = call.query
    table = snapshot.state.tables[ACTIVITY].objects
    entries = [(stored.value, stored.created) for stored in table.values() if stored.created > query.after]
    if not query.after:
        entries += [(entry, 0) for entry in call.agent.get(UnstoredEvents).entries if entry.id not in table]

    views = []
    for entry, revision in entries:
        is_requested = entry.at >= (query.since or 0) and query.stack in (None, entry.stack)
        if is_requested and call.principal.has_permission(Permission.READ, entry.stack or None):
            views.append(ActivityView.from_sources(entry, revision=revision))
    return sorted(views, key=lambda view: (view.at, view.revision, view.text))
