"""Keep the values of build arguments and secrets out of an image's configuration and a build's output.

Engines record every argument in the image's history, which anyone who may pull the image can read. What a Dockerfile
itself writes into `ENV`, a label or a file is left alone.
"""

import json
from collections.abc import Iterable, Mapping

from swarmlet.features.images.building.core.messages import CACHE_LABEL, CACHE_MOUNTS_LABEL
from swarmlet.model.redaction import HIDDEN, Redactor

MASKED_CHARS_MIN = 6
"""The length from which a value is masked wherever it occurs.

Shorter values, such as `1` or `3.12`, occur in output by chance. They are masked only as `NAME=value`.
"""
_CONFIG_KEYS = ("architecture", "variant", "os", "os.version", "os.features", "author", "created", "config", "rootfs")
"""The keys of the OCI image specification. Engines add others, which repeat the last command with its arguments."""


def create_build_redactor(args: Mapping[str, str], secrets: Iterable[bytes] = ()) -> Redactor:
    """Return the redactor for the values of one build's arguments and secrets."""
    replacements = {secret.decode(errors="replace"): HIDDEN for secret in secrets}
    for name, value in args.items():
        if len(value) >= MASKED_CHARS_MIN:
            replacements[value] = HIDDEN
        elif value:
            replacements[f"{name}={value}"] = f"{name}={HIDDEN}"
            replacements[f'{name}="{value}'] = f'{name}="{HIDDEN}'
    return Redactor(replacements)


def remove_arguments(content: bytes, args: Mapping[str, str]) -> bytes:
    """Return an image's configuration without the values of its build arguments. Equal inputs give equal bytes."""
    redactor = create_build_redactor(args)
    config = json.loads(content)
    container_config = config.get("config") or {}
    labels = container_config.get("Labels") or {}
    # These labels describe the engine's build cache, of which a pulled image is no part.
    labels.pop(CACHE_LABEL, None)
    labels.pop(CACHE_MOUNTS_LABEL, None)

    history = config.get("history") or []
    for step in history:
        for key in step.keys() & {"created_by", "comment"}:
            step[key] = redactor.redact(step[key])

    standard_fields = {key: config[key] for key in _CONFIG_KEYS if key in config}
    return json.dumps({**standard_fields, "history": history}, sort_keys=True, separators=(",", ":")).encode()
