"""The route for the predicted loss of a server."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.queries import StackQuery
from swarmlet.api.routes import Routes
from swarmlet.features.server_loss.endpoints import LIST_SERVER_LOSSES
from swarmlet.features.server_loss.schema import StackLossView
from swarmlet.features.server_loss.views import build_loss_views

routes = Routes()


@routes.view(LIST_SERVER_LOSSES, in_thread=True)
def list_server_losses(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[StackLossView]:
    """List what the loss of one server would do to each stack, the worst first. Clones are left out."""
    return [view for view in build_loss_views(snapshot.reconcile_input) if call.query.stack in (None, view.stack)]
