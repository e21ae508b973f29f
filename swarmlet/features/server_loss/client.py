"""The predicted loss of a server, for `status` and `deploy`."""

import time
from collections.abc import Sequence
from http import HTTPStatus

from swarmlet.api.queries import StackQuery
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.server_loss.endpoints import LIST_SERVER_LOSSES
from swarmlet.features.server_loss.outcomes import Weakness
from swarmlet.features.server_loss.schema import StackLossView

FIRST_SYNC_WAIT_S = 15.0
POLL_S = 0.5


def fetch_losses(client: ApiClient, stack: str | None = None) -> list[StackLossView]:
    """Return the predictions for all stacks or for one. An agent that is not upgraded yet has none."""
    try:
        return client.call(LIST_SERVER_LOSSES, query=StackQuery(stack=stack))
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        return []


def describe_changed_loss(client: ApiClient, stack: str, earlier: Sequence[StackLossView]) -> list[str]:
    """Return the line for a stack that has just been deployed, unless its answer is the same as in `earlier`."""
    # A replica is filled only once its services have started, so give it a moment.
    deadline = time.monotonic() + FIRST_SYNC_WAIT_S
    while True:
        views = fetch_losses(client.latest, stack)
        if [view.answer for view in views] == [view.answer for view in earlier]:
            return []
        weaknesses = [server.weakness for server in views[0].servers] if views else []
        if Weakness.REPLICA_BEHIND not in weaknesses or time.monotonic() >= deadline:
            return [view.line for view in views]
        time.sleep(POLL_S)
