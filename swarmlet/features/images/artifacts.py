"""Store files that are not images in the registry, as OCI artifacts."""

import json
from collections.abc import Sequence

from swarmlet.features.images.catalog.manifests import OCI_MANIFEST, parse_manifest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.images import ImageBlob, ImageManifest

EMPTY_CONFIG = "application/vnd.oci.empty.v1+json"


def describe(media_type: str, content: ImageBlob | ImageManifest) -> dict[str, object]:
    """Return the OCI descriptor of a blob or a manifest."""
    return {"mediaType": media_type, "digest": content.digest, "size": content.size_bytes}


async def upload_artifact(
    distributor: Distributor,
    repository: str,
    layers: Sequence[tuple[str, ImageBlob]],
    subject: ImageManifest | None = None,
) -> ImageManifest:
    """Upload an artifact's manifest, and return the manifest's record, which the caller must still commit.

    Each layer is a media type and a blob. The artifact gets the type of its first layer.
    """
    document = {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "artifactType": layers[0][0],
        "config": describe(EMPTY_CONFIG, await distributor.add(repository, b"{}")),
        "layers": [describe(*layer) for layer in layers],
        **({"subject": describe(subject.media_type, subject)} if subject else {}),
    }
    content = json.dumps(document).encode()
    await distributor.add(repository, content)
    return parse_manifest(repository, content, OCI_MANIFEST, distributor.calls.clocks.now())
