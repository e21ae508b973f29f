"""A node's side of a conversion: it runs the containers that turn a database's files into those of a later version.

No container sees the volume's own files. Everything happens in the operation's incoming copy, which a failure discards.
`features/databases/engines/postgresql/conversion.py` has the scripts.
"""

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.backups.calls import CONVERSION_RPC, Database, GrantRequest
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.database_commands import DatabaseCommands
from swarmlet.features.databases.table import get_conversion
from swarmlet.features.volumes.interfaces import VolumeFiles
from swarmlet.model.volumes import VolumeOperation

IDLE_SCRIPT = "trap exit TERM INT QUIT; while :; do sleep 3600 & wait; done"


async def convert_volume(
    consensus: Consensus, volume_files: VolumeFiles, containers: DatabaseCommands, operation: VolumeOperation
) -> None:
    """Fill the incoming copy of an operation whose tasks have stopped. Raises `SwarmletError`."""
    (ref,) = operation.volumes
    grant = await consensus.leader_calls.call(CONVERSION_RPC, GrantRequest(ref.name))
    _, conversion = get_conversion()
    old_template = await containers.resolve_command(grant.old)
    new_template = await containers.resolve_command(grant.new)
    commands = conversion.build_commands(grant.conversion, old_template, new_template)

    async with volume_files.modify_copy(ref, operation.id) as directory:
        async with containers.open_container(_without_server(grant.new), directory) as new:
            async with containers.open_container(_without_server(grant.old), directory) as old:
                await old.run("dump", commands.start_old)
                await new.run("load", commands.load)
            await new.run("install", commands.install)

        # Only the service's own entry point and command show that it will find the data.
        try:
            async with containers.open_container(grant.new, directory) as service:
                await service.run("start", commands.await_start)
        except SwarmletError as error:
            raise BackupFailed(f"the service does not start on the converted data: {error}") from error


def _without_server(database: Database) -> Database:
    """Return a service whose container only waits, so that a script can start the server with its own options."""
    template = database.template.model_copy(update={"entrypoint": ("sh", "-c", IDLE_SCRIPT), "command": ()})
    return database.model_copy(update={"template": template})
