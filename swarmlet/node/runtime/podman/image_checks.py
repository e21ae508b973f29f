"""Prevent an image from controlling the engine or the OCI runtime, which run as root on the host.

Podman 4 copies manifest annotations to containers. Some make crun load a library or a different seccomp filter, or make
runc set systemd unit properties (CVE-2024-3154). Admission policies see only the Compose file.

A container therefore starts only if each such annotation comes from its service or the engine. A label records the
service's annotations. The container is inspected rather than the image, since a tag can move in between.

Two more kinds of image are refused. An environment variable without a value would get the value that Podman's service
has (CVE-2026-57231). A volume at /dev would let the image replace the files that mask kernel paths (CVE-2025-31133).
"""

import json
from typing import TYPE_CHECKING

from swarmlet.model.service.container import is_reserved_mount_target
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.podman.responses import ContainerInspection, ImageDetails

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.engine import PodmanEngine

DECLARED_LABEL = "io.swarmlet.annotations"
OCI_RUNTIME_PREFIXES = (
    "run.oci.",
    "org.systemd.",
    "org.criu.",
    "org.opencontainers.runc.",
    "io.katacontainers.",
    "cdi.k8s.io/",
)
"""The prefixes of the annotations that control the OCI runtime. An image must not set these."""
ENGINE_ANNOTATIONS = (
    "org.systemd.property.KillSignal",
    "org.systemd.property.TimeoutStopUSec",
    "run.oci.keep_original_groups",
)
"""The annotations with those prefixes that come from the engine, and are therefore allowed."""


def declared_annotations_label(template: TaskTemplate) -> dict[str, str]:
    """Return the label that lists the annotations declared by the service."""
    return {DECLARED_LABEL: json.dumps(sorted(template.options.annotations))}


async def check_created_container(engine: "PodmanEngine", container: str) -> ContainerInspection:
    """Inspect a container before its first start. Raises `ContainerFailed` if its image makes it unsafe."""
    inspected = await engine.inspect_container(container)
    _check_annotations(inspected)
    _check_image(await engine.inspect_image(inspected.image))
    return inspected


def _check_image(image: ImageDetails) -> None:
    """Raise `ContainerFailed` if an image has a variable without a value, or a volume at a reserved path."""
    for variable in image.environment:
        if "=" not in variable:
            raise ContainerFailed(
                f"its image's variable {variable!r:.100} has no value, and would get the host's: rebuild the image"
            )
    for target in image.volumes:
        if is_reserved_mount_target(target):
            raise ContainerFailed(
                f"its image has a volume at {target!r:.100}, over files that the runtime trusts: rebuild the image"
            )


def _check_annotations(container: ContainerInspection) -> None:
    """Raise `ContainerFailed` for a runtime annotation that the service did not declare."""
    allowed = {*ENGINE_ANNOTATIONS, *json.loads(container.labels.get(DECLARED_LABEL, "[]"))}
    for name in sorted(container.annotations.keys() - allowed):
        if name.startswith(OCI_RUNTIME_PREFIXES):
            raise ContainerFailed(
                f"the annotation {name!r:.100} from its image or containers.conf controls the host's runtime: "
                "remove it there, or set it in the service's 'annotations'"
            )
