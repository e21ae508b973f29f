"""Endpoints for sessions with tasks: exec, attach, debug, file copy and port forwarding."""

from swarmlet.api.endpoint import Endpoint, in_stack
from swarmlet.api.queries import Query
from swarmlet.api.schema import SESSION
from swarmlet.model.access import Permission
from swarmlet.node.exec.requests import (
    DEBUG_PULL_TIMEOUT_S,
    AttachRequest,
    ContainerPath,
    DebugRequest,
    DownloadRequest,
    ExecRequest,
    ForwardRequest,
    UploadRequest,
)

TAR = "application/x-tar"
SILENT_NODES_HEADER = "Swarmlet-Silent-Nodes"
"""The names of the nodes that are down, and whose files a response therefore lacks, separated by spaces."""


class SavedFilesQuery(Query):
    """Selects the files of a service's replaced containers."""

    path: ContainerPath = "/"
    """A file or a directory in the containers."""


DOWNLOAD_SAVED_FILES = Endpoint(
    "GET /v1/services/{service}/saved-files",
    in_stack(Permission.EXEC),
    query=SavedFilesQuery,
    reply=bytes,
    timeout_s=330,
    produces=(TAR,),
)
EXEC_IN_TASK = Endpoint(
    "POST /v1/tasks/{task}/exec",
    in_stack(Permission.EXEC),
    body=ExecRequest,
    shown_by="swarmlet auth audit",
    produces=(SESSION,),
)
ATTACH_TO_TASK = Endpoint(
    "POST /v1/tasks/{task}/attach", in_stack(Permission.EXEC), body=AttachRequest, produces=(SESSION,)
)
DEBUG_TASK = Endpoint(
    "POST /v1/tasks/{task}/debug",
    in_stack(Permission.EXEC, Permission.DEPLOY),
    body=DebugRequest,
    timeout_s=DEBUG_PULL_TIMEOUT_S + 15,
    produces=(SESSION,),
)
DOWNLOAD_FROM_TASK = Endpoint(
    "POST /v1/tasks/{task}/download", in_stack(Permission.EXEC), body=DownloadRequest, produces=(SESSION,)
)
UPLOAD_TO_TASK = Endpoint(
    "POST /v1/tasks/{task}/upload", in_stack(Permission.EXEC), body=UploadRequest, produces=(SESSION,)
)
FORWARD_TO_TASK = Endpoint(
    "POST /v1/tasks/{task}/forward", in_stack(Permission.EXEC), body=ForwardRequest, produces=(SESSION,)
)
FORWARD_TO_SERVICE = Endpoint(
    "POST /v1/services/{service}/forward", in_stack(Permission.EXEC), body=ForwardRequest, produces=(SESSION,)
)
