"""Images on the engine: asked for, pulled, described. That many want one at a time is the node's business.

An image's own HEALTHCHECK is read here. Only images in Docker's format have one.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import structlog

from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import CommandProbe, HealthCheck, health_command
from swarmlet.node.runtime.interface import ImageUnavailable, ImageUnknown
from swarmlet.node.runtime.podman import short_names
from swarmlet.node.runtime.podman.answers import ImageDetails, PullLine, read
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.streams import lines

_UNKNOWN = re.compile(
    r"(manifest|name) unknown|repository name not known|unknown: .*not found|StatusCode: 404", re.IGNORECASE
)
"""What an engine says where its registry answers so: by the specification, by Harbor and others, without a reason."""
_TIMINGS = {
    "Interval": "interval_s",
    "Timeout": "timeout_s",
    "StartPeriod": "start_period_s",
    "StartInterval": "start_interval_s",
}
"""Of an image's health check, in nanoseconds; 0 where it does not say."""

NO_REGISTRY = "no unqualified-search registries"
"""What an engine says of a name without a registry, where its host's configuration doesn't say whose it may be."""
DOCKER_HUB, OFFICIAL = "docker.io/", "docker.io/library/"
"""Compose files mean these. The engine finds such an image by its short name, too."""

log = structlog.get_logger()


async def ensure(engine: Engine, image: str, policy: PullPolicy) -> str:
    """The digest of one that was fetched; empty for one that was here. Raises `ImageUnavailable`."""
    try:
        here = await short_names.cached(engine, image)
        if here and policy is not PullPolicy.ALWAYS:
            return ""
        if policy is PullPolicy.NEVER:
            raise ImageUnavailable(image, "it is not on this node, and its pull policy is never")
        try:
            # By its short name the engine would fetch a look-alike again, where it has one.
            has_look_alike = not here and await engine.has_image(image)
            await (_pull_by_full_name if has_look_alike else _pull)(engine, image)
        except ImageUnavailable as refused:
            if NO_REGISTRY not in str(refused):
                raise
            await _pull(engine, image, f"{DOCKER_HUB if '/' in image else OFFICIAL}{image}")
        if (here := await short_names.cached(engine, image)) is None:
            raise ImageUnavailable(
                image, "Podman took it from a registry that is not in registries.conf: write its full name"
            )
        return digest_of(await details(engine, here))
    except EngineRefused as refused:
        raise ImageUnavailable(image, str(refused)) from None


async def details(engine: Engine, image: str) -> ImageDetails:
    """Raises `EngineRefused`."""
    return await engine.inspect_image(await short_names.exact(engine, image))


async def _pull_by_full_name(engine: Engine, image: str) -> None:
    """Only a registry that says it has no such image passes the turn to the next."""
    *first, last = (each for each in await short_names.meanings(image) if each != short_names.LOCAL + image)
    for name in first:
        with suppress(ImageUnknown):
            return await _pull(engine, image, name)
    return await _pull(engine, image, last)


async def _pull(engine: Engine, image: str, whole_name: str = "") -> None:
    """The engine answers 200 at once and tells failure as a line in the body."""
    error = ""
    async with engine.streams.pull(whole_name or image) as reader:
        async for line in lines(reader):
            error = read(PullLine, line).error or error
    if error:
        kind = ImageUnknown if is_unknown(error) else ImageUnavailable
        raise kind(image, " ".join(error.split()))


def is_unknown(error: str) -> bool:
    """Whether all registries that were asked for an image say that they don't have it.

    An engine tells its attempts one after the other, and before a registry's own answer those of its mirrors.
    """
    attempts = " ".join(error.split()).split("initializing source ")[1:]
    return attempts != [] and all(_UNKNOWN.search(attempt.rpartition("]): ")[2]) for attempt in attempts)


def digest_of(image: ImageDetails) -> str:
    """Of an image that was fetched: engines list it as `NAME@DIGEST`, a platform's own beside that of all platforms."""
    return min((name.rpartition("@")[2] for name in image.repo_digests), default="")


def health_check_of(image: ImageDetails) -> HealthCheck | None:
    """From the engine's description of an image. One that nobody can make sense of is told, and none."""
    declared: Mapping[str, Any] = image.health_check
    if not declared.get("Test"):
        return None
    try:
        command = health_command(declared["Test"])
        timings = {field: declared[key] / 1e9 for key, field in _TIMINGS.items() if declared.get(key)}
        retries = {"retries": declared["Retries"]} if declared.get("Retries") else {}
        return HealthCheck(probe=CommandProbe(argv=command), **timings, **retries) if command else None
    except (TypeError, ValueError) as error:
        log.warning("image_health_check_unreadable", image=image.id, reason=str(error))
        return None
