"""Interpret Podman's descriptions of images and its pull errors.

Only Docker-format images have a HEALTHCHECK.
"""

import re

import structlog

from swarmlet.model.spec import HealthCheck, parse_declared_health_check
from swarmlet.node.runtime.podman.responses import ImageDetails

_UNKNOWN = re.compile(
    r"(manifest|name) unknown|repository name not known|unknown: .*not found|StatusCode: 404", re.IGNORECASE
)
"""Engine messages for "no such image" from spec-conforming registries, Harbor and others, and bare 404s."""

log = structlog.get_logger()


def is_image_not_found_error(error: str) -> bool:
    """Return whether a pull error shows that every registry tried lacks the image.

    The engine lists its attempts in order, with a registry's mirrors before the registry itself.
    """
    attempts = " ".join(error.split()).split("initializing source ")[1:]
    return attempts != [] and all(_UNKNOWN.search(attempt.rpartition("]): ")[2]) for attempt in attempts)


def repo_digest(image: ImageDetails) -> str:
    """Return a pulled image's digest. Engines list `NAME@DIGEST` for both the platform manifest and the index."""
    return min((name.rpartition("@")[2] for name in image.repo_digests), default="")


def parse_image_health_check(image: ImageDetails) -> HealthCheck | None:
    """Return an image's HEALTHCHECK, if it has one. An invalid one is logged and ignored."""
    try:
        return parse_declared_health_check(image.health_check)
    except (TypeError, ValueError) as error:
        log.warning("image_health_check_unreadable", image=image.id, reason=str(error))
        return None
