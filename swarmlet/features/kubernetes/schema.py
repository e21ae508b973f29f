"""Models for exporting a stack to Kubernetes."""

from typing import Any

from swarmlet.api.schema import ApiModel
from swarmlet.model.kubernetes import ExportedFile, ExportedImage, ExportedVolume, ExportedWorkload, ExportNote

INSPECTION_TIMEOUT_S = 240.0
"""How long an export may read images. It reports the remaining ones as not inspected."""


class ExportView(ApiModel):
    """A stack as Kubernetes objects, and the images, files and data that they need."""

    stack: str
    text: str
    """All objects as one YAML text, preceded by the notes as comments."""
    documents: list[dict[str, Any]]
    """The objects, without a namespace, in the order in which to apply them."""
    notes: list[ExportNote]
    """Sorted by severity."""
    images: list[ExportedImage]
    files: list[ExportedFile]
    volumes: list[ExportedVolume]
    workloads: list[ExportedWorkload]
    """The start order that `depends_on` asks for."""
