"""One measure of the work that a spec causes, and its limits.

The measure walks the model, so it covers every field, present or future. Nearly all work on a spec grows with the
number of its values or the length of its texts, and the measure adds up both.
"""

from collections.abc import Iterable

from swarmlet.model.encrypted_fields import list_sensitive_texts
from swarmlet.model.mount_options import list_option_values
from swarmlet.model.spec import ServiceSpec

VALUE_BYTES = 64
"""What each text, number, list and mapping counts in addition to its characters."""
ENCRYPTED_TEXT_BYTES = 192
"""What a text counts in addition if it is encrypted by itself."""
MOUNT_BYTES = 4 << 10
"""What a mount counts in addition, since its volume is an object that is placed, replicated and backed up."""
SERVICE_BYTES_MIN = 4 << 10
"""What the smallest service counts, which limits the number of services in a stack."""
SERVICE_BYTES_MAX = 512 << 10
STACK_BYTES_MAX = 2 << 20
BYTES_PER_TASK = 8 << 10
"""The average size that a stack's tasks may have at its limit. Each task repeats some of the work on its spec."""


def measure_spec(spec: ServiceSpec) -> int:
    """Return a spec's size in bytes, without the contents of configs and secrets, which are stored separately."""
    contents = {"template": {"files": {"__all__": {"content_base64"}}}}
    size_bytes = _measure([spec.model_dump(exclude_defaults=True, exclude=contents)])
    size_bytes += ENCRYPTED_TEXT_BYTES * len(list_sensitive_texts(spec))
    for mount in spec.template.mounts:
        size_bytes += ENCRYPTED_TEXT_BYTES * len(list_option_values(mount.driver_options))
    # Nodes combine the allowed callers with every port, route and address range of a route.
    guarded_count = len(spec.template.ports) + sum(1 + len(policy.allow_from) for _, policy in spec.served_routes)
    size_bytes += VALUE_BYTES * guarded_count * len(spec.allow_from or ())
    return max(SERVICE_BYTES_MIN, size_bytes + MOUNT_BYTES * len(spec.template.mounts))


def _measure(values: Iterable[object]) -> int:
    size_bytes = 0
    for value in values:
        size_bytes += VALUE_BYTES
        if isinstance(value, str):
            size_bytes += len(value.encode(errors="replace"))
        elif isinstance(value, dict):
            size_bytes += len("".join(value).encode(errors="replace")) + _measure(value.values())
        elif isinstance(value, tuple):
            size_bytes += _measure(value)
    return size_bytes
