"""Client methods for the metrics history."""

from swarmlet.api.client.calls import ApiCall, ModeT, ResourceApi, api_path, call, get
from swarmlet.api.schema.history import MetricsHistoryView


class MetricsApi(ResourceApi[ModeT]):
    """Client methods for the metrics history."""

    @call
    def history(
        self, *, stack: str | None = None, service: str | None = None, node: str | None = None, range_s: int = 3_600
    ) -> ApiCall[MetricsHistoryView]:
        """Return up to seven days of metrics for a service, a stack or the whole hosts, on one node or all."""
        path = api_path("metrics", "history")
        return get(path, MetricsHistoryView, stack=stack, service=service, node=node, range_s=range_s).with_timeout(30)
