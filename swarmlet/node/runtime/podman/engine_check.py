"""Check before agent startup that a supported Podman is available.

The API used here is stable from 4.0 on; `responses.py` handles the differences between versions. `TESTED_VERSIONS`
lists the versions that the tests run against.
"""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from swarmlet.node.runtime.interface import ContainerRuntimeError, RuntimeUnavailable

if TYPE_CHECKING:
    from podman import PodmanClient

T = TypeVar("T")

TESTED_VERSIONS = ("4.3", "5.4")
OLDEST_MAJOR = 4
RESPONSE_TIMEOUT_S = 10.0
"""A socket-activated service needs some time for its first response."""


class PodmanTooOld(ContainerRuntimeError):
    """The installed Podman is older than the minimum supported version."""

    def __init__(self, version: str) -> None:
        super().__init__(
            f"Podman {version} is too old: {OLDEST_MAJOR}.0 or later is required "
            f"(tested with {', '.join(TESTED_VERSIONS)})"
        )


class PodmanSlow(ContainerRuntimeError):
    """Podman's socket is listening, but it did not respond in time."""

    def __init__(self, socket_url: str) -> None:
        super().__init__(f"Podman is running, but did not respond within {RESPONSE_TIMEOUT_S:g} s at {socket_url}")


def query_podman(socket_url: str, request: Callable[["PodmanClient"], T]) -> T:
    """Run `request` with a podman-py client. Blocks; raises `RuntimeUnavailable` and `PodmanSlow`."""
    # Imported here because every command that reads a configuration file loads this module.
    from podman.errors import APIError

    from swarmlet.node.runtime.podman.client import LocalPodmanClient, socket_error_of, socket_path_of

    try:
        with LocalPodmanClient(socket_path_of(socket_url), RESPONSE_TIMEOUT_S) as client:
            return request(client)
    except Exception as error:  # podman-py raises a bare `Exception` for JSON of an unexpected form
        cause = socket_error_of(error) if isinstance(error, APIError) else error
        if isinstance(cause, TimeoutError | BlockingIOError):  # BlockingIOError means a full listen backlog
            raise PodmanSlow(socket_url) from error
        reason = getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
        raise RuntimeUnavailable("podman", f"{socket_url}: {reason}") from error


def podman_version(socket_url: str) -> str:
    """Return Podman's version. Blocks; raises `RuntimeUnavailable`, `PodmanSlow` and `PodmanTooOld`."""
    version = str(query_podman(socket_url, lambda client: client.system.version()["Version"]))
    major = re.match(r"\d+", version)
    if major and int(major[0]) < OLDEST_MAJOR:
        raise PodmanTooOld(version)
    return version


def is_tested_version(version: str) -> bool:
    """Return whether swarmlet was tested with this Podman version."""
    return version.startswith(tuple(f"{tested_version}." for tested_version in TESTED_VERSIONS))


def describe_podman_version(version: str) -> str:
    """Format a Podman version for users, noting if it is untested."""
    return f"Podman {version}" + (
        "" if is_tested_version(version) else f" (untested; tested with {', '.join(TESTED_VERSIONS)})"
    )
