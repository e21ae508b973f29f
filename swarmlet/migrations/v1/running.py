"""Deal with agents of version 1 that still run."""

import tempfile
from http import HTTPStatus
from pathlib import Path

from swarmlet.api.endpoint import Endpoint, in_cluster
from swarmlet.api.queries import Flag, Query
from swarmlet.client import ApiClient, ApiError
from swarmlet.cluster.recovery.backup_decryption import load_backup
from swarmlet.migrations.v1 import state
from swarmlet.model.access import Permission

LAUNCHER = """\
#!{old}/bin/python3 -P
import swarmlet.features.machines.upgrade.node as node
from swarmlet.main.entry import main

node.running_release_id = lambda: "{new.name}"
main()
"""
"""A program that runs the agent of the release `old`, and reports the release `new` to its guard and its leader."""


class _BackupQuery(Query):
    without_images: Flag = False


_LIST_STACK_REVISIONS = Endpoint("GET /v1/objects/stack-revisions", in_cluster(Permission.OPERATE), reply=bytes)
_DOWNLOAD_STATE = Endpoint("GET /v1/backup", in_cluster(Permission.ADMINISTER), query=_BackupQuery, reply=bytes)


def is_running(client: ApiClient) -> bool:
    """Return whether the agent that responds is of version 1, which alone has stack revisions."""
    try:
        client.call(_LIST_STACK_REVISIONS)
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        return False
    return True


def list_obstacles(client: ApiClient) -> list[str]:
    """Return what keeps a running cluster's state from being converted."""
    # The file has keys, so it gets no name.
    with tempfile.TemporaryFile() as file:
        file.writelines(client.stream(_DOWNLOAD_STATE, query=_BackupQuery(without_images=True)))
        file.seek(0)
        _header, store = load_backup(Path(f"/dev/fd/{file.fileno()}"))
    return state.list_obstacles(store)
