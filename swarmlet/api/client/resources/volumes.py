"""Client methods for volumes. `client.sessions` carries the archives of imports and exports."""

from collections.abc import Sequence

from pydantic import BaseModel

from swarmlet.api.client.calls import (
    ApiCall,
    ModeT,
    QueryValue,
    ResourceApi,
    api_path,
    call,
    get,
    list_call,
    write_call,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import volumes as schema
from swarmlet.api.schema.volumes import VolumeOperationView

SHOWN_BY = "swarmlet volume ls"


class VolumesApi(ResourceApi[ModeT]):
    """Client methods for volumes. Most changes return an operation: poll `operation` until it `is_finished`."""

    @call
    def list(self, stack: str | None = None) -> ApiCall[Sequence[schema.VolumeView]]:
        """List the volumes, or those of one stack."""
        return list_call(api_path("volumes"), schema.VolumeView, stack=stack)

    @call
    def get(self, volume: str) -> ApiCall[schema.VolumeView]:
        """Return one volume."""
        return get(api_path("volumes", volume), schema.VolumeView)

    @call
    def create(self, wanted: schema.VolumeCreateRequest) -> ApiCall[VolumeOperationView]:
        """Create an empty volume."""
        return _start("POST", api_path("volumes"), wanted)

    @call
    def remove(
        self, volume: str, *, id_: str | None = None, prune: bool = False, force: bool = False
    ) -> ApiCall[VolumeOperationView]:
        """Delete an unused volume; with `id_` only if it has that id, with `prune` only if it is prunable.

        `force` also deletes a volume that is in use, if its data is lost.
        """
        return _start("DELETE", api_path("volumes", volume), None, id=id_, prune=prune, force=force)

    @call
    def start_import(self, wanted: schema.VolumeImportRequest) -> ApiCall[VolumeOperationView]:
        """Start an import. Send its archive with `client.sessions.upload_volume` next."""
        return _start("POST", api_path("volume-imports"), wanted)

    @call
    def start_export(self, volume: str) -> ApiCall[VolumeOperationView]:
        """Take a snapshot for `client.sessions.download_volume`. Remove it afterwards."""
        return _start("POST", api_path("volumes", volume, "export"), None)

    @call
    def move(self, volume: str, node: str = "") -> ApiCall[VolumeOperationView]:
        """Move a volume and its placement group to a node, by default the best one."""
        return _start("POST", api_path("volumes", volume, "move"), schema.VolumeNodeRequest(node=node))

    @call
    def promote(self, volume: str, node: str = "") -> ApiCall[VolumeOperationView]:
        """Make a node's copy the primary of a lost volume, by default the newest copy."""
        return _start("POST", api_path("volumes", volume, "promote"), schema.VolumeNodeRequest(node=node))

    @call
    def restore(self, volume: str, snapshot: str, node: str = "") -> ApiCall[VolumeOperationView]:
        """Replace a volume's content with a snapshot."""
        wanted = schema.VolumeRestoreRequest(snapshot=snapshot, node=node)
        return _start("POST", api_path("volumes", volume, "restore"), wanted)

    @call
    def snapshot(self, volume: str, name: str = "") -> ApiCall[VolumeOperationView]:
        """Take a snapshot, by default named after the time."""
        return _start("POST", api_path("volumes", volume, "snapshots"), schema.VolumeSnapshotRequest(name=name))

    @call
    def remove_snapshot(self, volume: str, name: str) -> ApiCall[WriteReply]:
        """Delete a snapshot."""
        path = api_path("volumes", volume, "snapshots", name)
        return write_call("DELETE", path, WriteReply, shown_by=f"{SHOWN_BY} --snapshots")

    @call
    def set_lock(self, stack: str, lock: str, *, expected: str | None = None) -> ApiCall[WriteReply]:
        """Lock a stack's volumes with a token, or unlock them with an empty one, if they have `expected`."""
        wanted = schema.VolumeLockRequest(lock=lock, expected=expected)
        return write_call("PUT", api_path("stacks", stack, "volume-lock"), WriteReply, wanted)

    @call
    def operation(self, operation: str) -> ApiCall[VolumeOperationView]:
        """Return an operation and its progress."""
        return get(api_path("volume-operations", operation), VolumeOperationView)

    @call
    def cancel(self, operation: str) -> ApiCall[WriteReply]:
        """Cancel an operation, which leaves its volumes as they were."""
        return write_call("POST", api_path("volume-operations", operation, "cancel"), WriteReply, shown_by=SHOWN_BY)


def _start(method: str, path: str, body: BaseModel | None, **query: QueryValue) -> ApiCall[VolumeOperationView]:
    return write_call(method, path, VolumeOperationView, body, shown_by=SHOWN_BY, **query)
