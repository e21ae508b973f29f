"""The endpoint of the activity feed."""

from swarmlet.api.endpoint import Endpoint, in_any_stack
from swarmlet.api.queries import StackQuery, UnixTime, WholeNumber
from swarmlet.api.schema import ApiModel
from swarmlet.model.access import Permission


class ActivityQuery(StackQuery):
    """The query parameters that select entries by stack, time and store revision."""

    since: UnixTime | None = None
    after: WholeNumber = 0


class ActivityView(ApiModel):
    """One entry of the activity feed."""

    at: float
    stack: str
    """Empty if it concerns the cluster."""
    kind: str
    """`deploy`, `rollout`, `crash`, `volume`, `backup`, `node` or `alert`."""
    text: str
    is_failure: bool
    revision: int
    """The store revision that added it. Pass the highest one as `after` to get only newer entries.

    It is 0 for an event of an outage that still lasts. A request with `after` gets that event once it is stored.
    """


LIST_ACTIVITY = Endpoint(
    "GET /v1/activity", in_any_stack(Permission.READ), query=ActivityQuery, reply=list[ActivityView]
)
