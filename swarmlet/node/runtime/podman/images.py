"""Interpret Podman's descriptions of images and its pull errors.

Only Docker-format images have a HEALTHCHECK.
"""

import re
from collections.abc import Mapping
from typing import Any

import structlog

from swarmlet.model.spec import CommandProbe, HealthCheck, parse_healthcheck_test
from swarmlet.node.runtime.podman.responses import ImageDetails

_UNKNOWN = re.compile(
    r"(manifest|name) unknown|repository name not known|unknown: .*not found|StatusCode: 404", re.IGNORECASE
)
"""Engine messages for "no such image" from spec-conforming registries, Harbor and others, and bare 404s."""
_TIMINGS = {
    "Interval": "interval_s",
    "Timeout": "timeout_s",
    "StartPeriod": "start_period_s",
    "StartInterval": "start_interval_s",
}
"""HEALTHCHECK timing fields. Values are in nanoseconds, and 0 means unset."""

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
    declared: Mapping[str, Any] = image.health_check
    if not declared.get("Test"):
        return None
    try:
        command = parse_healthcheck_test(declared["Test"])
        timings = {field: declared[key] / 1e9 for key, field in _TIMINGS.items() if declared.get(key)}
        retries = {"retries": declared["Retries"]} if declared.get("Retries") else {}
        return HealthCheck(probe=CommandProbe(argv=command), **timings, **retries) if command else None
    except (TypeError, ValueError) as error:
        log.warning("image_health_check_unreadable", image=image.id, reason=str(error))
        return None
