"""Recognize the causes of a failed build that lie in the engine. Engines report them only as text."""

import re

from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.core.dockerfile import REFUSED_TRIGGER, UNSAFE_TRIGGER
from swarmlet.features.images.building.core.references import Platforms

PLATFORM_UNAVAILABLE = "PlatformUnavailable"
"""The kind of `ActionFailed` that concerns only one platform of a build."""
_NO_BASE = re.compile(r"no match for platform|no matching manifest for |no image found in (manifest list|image index)")
_NO_EMULATOR = re.compile(r"exec format error", re.IGNORECASE)
_NEWER_SYNTAX = re.compile(
    r'Unknown instruction: "|only supports the --|"/<<|invalid container path|secret should have|requires BuildKit'
)


def explain_output(line: str, platforms: Platforms) -> ActionFailed | None:
    """Return the error to report if the build that printed this line fails, or None if the line explains nothing."""
    target, native = platforms
    if _NO_BASE.search(line):
        return ActionFailed(PLATFORM_UNAVAILABLE, f"a base image is not available for {target}: use another one")
    if target != native and _NO_EMULATOR.search(line):
        remedy = "install qemu-user-static where the engine runs, or use --remote with a voter of that architecture"
        return ActionFailed(PLATFORM_UNAVAILABLE, f"the engine on {native} has no emulator for {target}: {remedy}")
    # An unsafe ONBUILD trigger was replaced by an unknown instruction, whose keyword the engine names in its error.
    refused_trigger_keyword = REFUSED_TRIGGER.split()[0]
    if refused_trigger_keyword in line:
        return ActionFailed("BuildFailed", f"a base image {UNSAFE_TRIGGER}")
    if _NEWER_SYNTAX.search(line):
        remedy = "correct it, or use Docker with buildx, which has all features (heredocs also work with Podman 5)"
        return ActionFailed("BuildFailed", f"this engine does not support the Dockerfile's syntax: {remedy}")
    return None
