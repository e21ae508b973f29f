"""Authorized session requests that a voter forwards to the node running the task."""

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import TaskId
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.exec.requests import AttachRequest, DownloadRequest, ExecRequest, ForwardRequest, UploadRequest


class AuthorizedDebugRequest(FrozenModel):
    """An authorized request to start a debug container."""

    terminal: AttachRequest
    template: TaskTemplate
    """The debug container's template, as admitted by the stack's policy."""


class AuthorizedSessionRequest(FrozenModel):
    """An authorized session request for one task. Exactly one request field is set."""

    task: TaskId
    execute: ExecRequest | None = None
    attach: AttachRequest | None = None
    debug: AuthorizedDebugRequest | None = None
    download: DownloadRequest | None = None
    upload: UploadRequest | None = None
    forward: ForwardRequest | None = None
    skips_loopback: bool = False
    """Forward only to the task's own address, as the ingress does, and not to its loopback addresses."""
