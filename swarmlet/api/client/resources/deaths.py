"""What nodes have recorded about the deaths of their tasks."""

from swarmlet.api.client.calls import Call, Calls, ModeT, call, get, path_to
from swarmlet.api.schema.deaths import DeathsView, SnapshotView


class DeathsApi(Calls[ModeT]):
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
        """`ordinary`: also stops, and exits with status 0."""
        wanted = get(path_to("deaths"), DeathsView, stack=stack, service=service, task=task, all=ordinary, limit=limit)
        return wanted.within(60)

    @call
    def snapshot(self, task: str) -> Call[SnapshotView]:
        """The same facts of a task as it is now."""
        return get(path_to("tasks", task, "snapshot"), SnapshotView)
