"""The endpoint for the predicted loss of a server."""

from swarmlet.api.endpoint import filtered_listing
from swarmlet.api.queries import StackQuery
from swarmlet.features.server_loss.schema import StackLossView

LIST_SERVER_LOSSES = filtered_listing("/v1/server-losses", StackLossView, lambda view: view.stack, StackQuery)
