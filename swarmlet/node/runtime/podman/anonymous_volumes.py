"""Pass anonymous volumes on to the next task in the same slot, as `docker compose up` does.

- Anonymous volumes come from `volumes: [/data]` or an image's VOLUME.
- They are taken from the newest previous container, and only if it has exited, so two never write to one volume.
- They stay anonymous in the engine and are removed with the last container that uses them.
"""

import re
from posixpath import normpath
from typing import Any

from swarmlet.model.spec import MountKind, TaskTemplate
from swarmlet.node.runtime.interface import ContainerId, NoSuchContainer
from swarmlet.node.runtime.podman import images
from swarmlet.node.runtime.podman.engine import PodmanEngine

_ANONYMOUS = re.compile(r"[0-9a-f]{64}")
"""The form of the engine's names for anonymous volumes."""


async def inherited_volumes(
    engine: PodmanEngine, predecessor: ContainerId, template: TaskTemplate
) -> dict[str, dict[str, Any]]:
    """Return the engine's specs for the volumes inherited from `predecessor`, by target. Raises `EngineRefused`."""
    try:
        mounted = (await engine.inspect_container(predecessor)).mounts
    except NoSuchContainer:
        return {}
    anonymous = {mount.destination: mount.name for mount in mounted if _ANONYMOUS.fullmatch(mount.name)}
    if not anonymous:
        return {}
    image_volumes = {normpath(target) for target in (await images.inspect_local_image(engine, template.image)).volumes}
    declared = {mount.target for mount in template.mounts if mount.kind is MountKind.VOLUME and not mount.source}
    wanted = declared | (image_volumes - {mount.target for mount in template.mounts})
    return {
        target: {"Name": name, "Dest": target, "Options": ["rw"], "IsAnonymous": True}
        for target, name in anonymous.items()
        if target in wanted
    }
