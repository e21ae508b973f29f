"""Keeps an image from giving orders to the OCI runtime, which runs as the host's root.

Podman 4 copies the annotations of an image's manifest to its containers. By some of them crun loads a library or
another seccomp filter, and runc sets properties of a systemd unit (CVE-2024-3154). Policies see only the Compose file.

So a container starts only if its service or the engine wrote each such annotation. The container is inspected and not
its image, since a tag can move in between. A label says what the service wrote.
"""

import json

from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.podman.answers import Inspection

DECLARED_LABEL = "io.swarmlet.annotations"
FOR_RUNTIMES = (
    "run.oci.",
    "org.systemd.",
    "org.criu.",
    "org.opencontainers.runc.",
    "io.katacontainers.",
    "cdi.k8s.io/",
)
OF_THE_ENGINE = (
    "org.systemd.property.KillSignal",
    "org.systemd.property.TimeoutStopUSec",
    "run.oci.keep_original_groups",
)


def declared_label(template: TaskTemplate) -> dict[str, str]:
    return {DECLARED_LABEL: json.dumps(sorted(template.options.annotations))}


def check_annotations(container: Inspection) -> None:
    """Raise `ContainerFailed` for a runtime annotation that the service did not declare."""
    allowed = {*OF_THE_ENGINE, *json.loads(container.labels.get(DECLARED_LABEL, "[]"))}
    for name in sorted(container.annotations.keys() - allowed):
        if name.startswith(FOR_RUNTIMES):
            raise ContainerFailed(
                f"the annotation {name!r:.100} of its image or of containers.conf gives orders to the host's runtime: "
                "remove it there, or write it in the service's 'annotations'"
            )
