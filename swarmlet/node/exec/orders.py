"""What a voter asks of a task's node once it has authorized a session. Exactly one of the requests is set."""

from swarmlet.model.frozen import Frozen
from swarmlet.model.ids import TaskId
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.exec.requests import AttachRequest, DownloadRequest, ExecRequest, ForwardRequest, UploadRequest

SESSION = "node.session"


class DebugOrder(Frozen):
    terminal: AttachRequest
    template: TaskTemplate
    """As the stack's policy has admitted it."""


class SessionOrder(Frozen):
    task: TaskId
    execute: ExecRequest | None = None
    attach: AttachRequest | None = None
    debug: DebugOrder | None = None
    download: DownloadRequest | None = None
    upload: UploadRequest | None = None
    forward: ForwardRequest | None = None
