"""Is there a container engine, and one that is known? Asked before an agent starts, and answered in words for people.

Podman's API is the same from 4.0 on as far as it is used here; what versions say differently is read by
`podman/answers.py`. `TRIED` are those that every test has run with, or whose recorded answers it reads.
"""

import http.client
import json
import re
import socket
from typing import Any

from swarmlet.node.runtime.interface import ContainerRuntimeError, RuntimeUnavailable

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


def ask_podman(socket_url: str, path: str, key: str = "") -> Any:
    """The answer's JSON, or one key of it. Blocks; raises `RuntimeUnavailable` and `PodmanSlow`."""
    try:
        with socket.socket(socket.AF_UNIX) as asking:
            asking.settimeout(ANSWER_WITHIN_S)
            asking.connect(socket_url.removeprefix("unix://"))
            asking.sendall(f"GET {path} HTTP/1.1\r\nHost: podman\r\nConnection: close\r\n\r\n".encode())
            with http.client.HTTPResponse(asking) as response:
                response.begin()
                if response.status != http.client.OK:
                    raise ValueError(f"it answers {path} with status {response.status}")
                answer = json.loads(response.read())
                return answer[key] if key else answer
    except (TimeoutError, BlockingIOError):  # the latter: more clients wait than its socket holds
        raise PodmanSlow(socket_url) from None
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise RuntimeUnavailable("podman", f"{socket_url}: {reason}") from None


def podman_version(socket_url: str) -> str:
    """As the engine says it. Blocks; raises `RuntimeUnavailable`, `PodmanSlow` and `PodmanTooOld`."""
    version = str(ask_podman(socket_url, "/version", "Version"))
    major = re.match(r"\d+", version)
    if major and int(major[0]) < OLDEST_MAJOR:
        raise PodmanTooOld(version)
    return version


def is_tried(version: str) -> bool:
    return version.startswith(tuple(f"{tried}." for tried in TRIED))


def described(version: str) -> str:
    """For people: with a word where nobody has tried that version."""
    return f"Podman {version}" + ("" if is_tried(version) else f" (not tried yet; {', '.join(TRIED)} were)")
