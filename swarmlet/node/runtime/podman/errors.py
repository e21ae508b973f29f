"""Translation of Podman's error responses and connection failures into the runtime's errors."""

import json

from swarmlet.node.runtime.interface import ContainerFailed, ContainerId, NoSuchContainer, RuntimeUnavailable

RUNTIME_NAME = "podman"


class EngineRefused(ContainerFailed):
    """Podman responded with an error status. The message is Podman's own."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def error_from_response(status: int, body: bytes, container: str = "") -> EngineRefused | NoSuchContainer:
    """Return the error for a failed response. If the request named a `container`, 404 means that it is missing."""
    if status == 404 and container:
        return NoSuchContainer(ContainerId(container))
    try:
        message = str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        message = body.decode(errors="replace")
    return EngineRefused(status, " ".join(message.split()) or f"status {status}")


def unreachable_error(socket_path: str, cause: BaseException) -> RuntimeUnavailable:
    """Return the error for a request that got no response."""
    return RuntimeUnavailable(RUNTIME_NAME, f"{socket_path}: {' '.join(str(cause).split()) or type(cause).__name__}")
