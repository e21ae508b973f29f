"""Is there a container engine, and one that is known? Asked before an agent starts, and answered in words for people.

Podman's API is the same from 4.0 on as far as it is used here; what versions say differently is read by
`answers.py`. `TRIED` are those that every test has run with, or whose recorded answers it reads.
"""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from swarmlet.node.runtime.interface import ContainerRuntimeError, RuntimeUnavailable

if TYPE_CHECKING:
    from podman import PodmanClient

T = TypeVar("T")

TRIED = ("4.3", "4.9", "5.4")
OLDEST_MAJOR = 4
ANSWER_WITHIN_S = 10.0
"""A service that its socket starts takes a moment for its first answer."""


class PodmanTooOld(ContainerRuntimeError):
    def __init__(self, version: str) -> None:
        super().__init__(
            f"Podman {version} is too old: {OLDEST_MAJOR}.0 and later versions work ({', '.join(TRIED)} were tried)"
        )


class PodmanSlow(ContainerRuntimeError):
    """Somebody listens at its socket, so it is installed."""

    def __init__(self, socket_url: str) -> None:
        super().__init__(f"Podman is there, but has not answered within {ANSWER_WITHIN_S:g} s at {socket_url}")


def ask_podman(socket_url: str, request: Callable[["PodmanClient"], T]) -> T:
    """Run `request` with a podman-py client. Blocks; raises `RuntimeUnavailable` and `PodmanSlow`."""
    # Imported here because every command that reads a configuration file loads this module.
    from podman.errors import APIError

    from swarmlet.node.runtime.podman.client import LocalPodmanClient, socket_error_of, socket_path_of

    try:
        with LocalPodmanClient(socket_path_of(socket_url), ANSWER_WITHIN_S) as client:
            return request(client)
    except Exception as error:  # podman-py raises a bare `Exception` for JSON of an unexpected form
        cause = socket_error_of(error) if isinstance(error, APIError) else error
        if isinstance(cause, TimeoutError | BlockingIOError):  # the latter: the socket's backlog is full
            raise PodmanSlow(socket_url) from error
        reason = getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
        raise RuntimeUnavailable("podman", f"{socket_url}: {reason}") from error


def podman_version(socket_url: str) -> str:
    """As the engine says it. Blocks; raises `RuntimeUnavailable`, `PodmanSlow` and `PodmanTooOld`."""
    version = str(ask_podman(socket_url, lambda client: client.system.version()["Version"]))
    major = re.match(r"\d+", version)
    if major and int(major[0]) < OLDEST_MAJOR:
        raise PodmanTooOld(version)
    return version


def is_tried(version: str) -> bool:
    return version.startswith(tuple(f"{tried}." for tried in TRIED))


def described(version: str) -> str:
    """For people: with a word where nobody has tried that version."""
    return f"Podman {version}" + ("" if is_tried(version) else f" (not tried yet; {', '.join(TRIED)} were)")
