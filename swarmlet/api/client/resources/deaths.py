"""Client methods for task crash reports."""

from swarmlet.api.client.calls import Call, Calls, ModeT, call, get, path_to
from swarmlet.api.schema.deaths import DeathsView, SnapshotView


class DeathsApi(Calls[ModeT]):
    """Client methods for task crash reports."""

    @call
    def list(
        self,
        *,
        stack: str | None = None,
        service: str | None = None,
        task: str | None = None,
        ordinary: bool = False,
        limit: int | None = None,
    ) -> Call[DeathsView]:
        """List crash reports. `ordinary` includes requested stops and exits with status 0."""
        api_call = get(
            path_to("deaths"), DeathsView, stack=stack, service=service, task=task, all=ordinary, limit=limit
        )
        return api_call.within(60)

    @call
    def snapshot(self, task: str) -> Call[SnapshotView]:
        """Return the data of a crash report for a task that is still running."""
        return get(path_to("tasks", task, "snapshot"), SnapshotView)
