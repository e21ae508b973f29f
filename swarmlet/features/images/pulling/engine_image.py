"""Convert an image to the form in which Podman gets it: one platform, in Docker's format, with an id of its own. Pure.

- Podman keeps one image per configuration digest, for all stacks. Anyone could pair a popular configuration with other
  layers or annotations, and so block or alter that image. With the digest of its manifest added, a configuration
  identifies all of an image's content.
- Podman reads a HEALTHCHECK only from Docker's format. It detects a layer's compression from its content.
- Annotations are dropped, since some of them control the OCI runtime.
- An `ONBUILD` trigger that could download from the host's network is replaced by one that fails the build.
"""

import json
import re
from collections.abc import Mapping

from msgspec import Struct

from swarmlet.features.images.building.core.dockerfile import REFUSED_TRIGGER, is_safe_trigger
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.model.images import DOCKER_CONFIG, DOCKER_LAYER, DOCKER_MANIFEST, ImageManifest
from swarmlet.node.registries.errors import UpstreamError

MANIFEST_KEY = "io.swarmlet.manifest"


class EngineImage(Struct, frozen=True):
    """The files that Podman pulls."""

    manifest: bytes
    config: bytes
    layer_sizes: Mapping[str, int]
    """In bytes, by digest."""
    diff_ids: tuple[str, ...]
    """The digests of the uncompressed layers, according to the configuration."""


def convert_for_engine(manifest: ImageManifest, config: bytes) -> EngineImage:
    """Convert an image of one platform, given its configuration's content. Raises `UpstreamError`."""
    layers = manifest.blobs[1:]  # the first blob is the configuration
    try:
        # Adding the manifest's digest gives the configuration, and so the image, a unique id in Podman.
        fields = {**json.loads(config, object_hook=_disarm_triggers), MANIFEST_KEY: manifest.digest}
    except (ValueError, TypeError, RecursionError):
        raise UpstreamError("its configuration is malformed") from None
    # The history is optional, but Podman's build cache fails on a base image without one.
    fields["history"] = fields.get("history") or [{"created": "1970-01-01T00:00:00Z"}] * len(layers)
    config = json.dumps(fields).encode()
    document = {
        "schemaVersion": 2,
        "mediaType": DOCKER_MANIFEST,
        "config": {"mediaType": DOCKER_CONFIG, "digest": compute_digest(config), "size": len(config)},
        "layers": [{"mediaType": DOCKER_LAYER, "digest": layer.digest, "size": layer.size_bytes} for layer in layers],
    }
    layer_sizes = {layer.digest: layer.size_bytes for layer in layers}
    return EngineImage(json.dumps(document).encode(), config, layer_sizes, _read_diff_ids(fields)[: len(layers)])


def _read_diff_ids(config: Mapping[str, object]) -> tuple[str, ...]:
    """Return the well-formed diff ids of a configuration."""
    rootfs = config.get("rootfs")
    diff_ids = rootfs.get("diff_ids") if isinstance(rootfs, dict) else None
    if not isinstance(diff_ids, list):
        return ()
    return tuple(diff_id for diff_id in diff_ids if re.fullmatch("sha256:[0-9a-f]{64}", str(diff_id)))


def _disarm_triggers(fields: dict[str, object]) -> dict[str, object]:
    """Replace the `ONBUILD` triggers in a JSON object that could download something with one that fails a build."""
    for key, triggers in fields.items():
        if key.casefold() == "onbuild" and isinstance(triggers, list):  # Podman ignores the case of keys
            fields[key] = [trigger if is_safe_trigger(str(trigger)) else REFUSED_TRIGGER for trigger in triggers]
    return fields
