"""Anonymous volumes (`volumes: [/data]`, an image's VOLUME) pass from a task to the next one in its place, as
`docker compose up` hands them on.

Rules:
- They are those of the latest container before it, and only if that one has ended: no two write to the same.
- They stay what they are to the engine, and go with the last container that has them.
"""

import re
from posixpath import normpath
from typing import Any

from swarmlet.model.spec import MountKind, TaskTemplate
from swarmlet.node.runtime.interface import ContainerId, NoSuchContainer
from swarmlet.node.runtime.podman import images
from swarmlet.node.runtime.podman.engine import Engine

_ANONYMOUS = re.compile(r"[0-9a-f]{64}")
"""What the engine calls them."""


async def handed_on(engine: Engine, predecessor: ContainerId, template: TaskTemplate) -> dict[str, dict[str, Any]]:
    """By their places in the new container, as the engine takes them. Raises `EngineRefused`."""
    try:
        mounted = (await engine.inspect_container(predecessor)).mounts
    except NoSuchContainer:
        return {}
    found = {each.destination: each.name for each in mounted if _ANONYMOUS.fullmatch(each.name)}
    if not found:
        return {}
    of_image = {normpath(target) for target in (await images.details(engine, template.image)).volumes}
    declared = {each.target for each in template.mounts if each.kind is MountKind.VOLUME and not each.source}
    wanted = declared | (of_image - {each.target for each in template.mounts})
    return {
        target: {"Name": name, "Dest": target, "Options": ["rw"], "IsAnonymous": True}
        for target, name in found.items()
        if target in wanted
    }
