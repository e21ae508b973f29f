"""A size measure for service specs that approximates the work they cause, and the limits on that size.

The measure walks the whole model, so it covers every field, present or future. Nearly all work on a spec grows with the
number of its values or the length of its strings, and the measure adds up both.
"""

from collections.abc import Iterable

from swarmlet.model.encrypted_fields import list_sensitive_texts
from swarmlet.model.mount_options import list_option_values
from swarmlet.model.spec import ServiceSpec

VALUE_BYTES = 64
"""The fixed size charged for each string, number, list and mapping, in addition to its characters."""
ENCRYPTED_TEXT_BYTES = 192
"""The additional size charged for each string that is encrypted separately."""
MOUNT_BYTES = 4 << 10
"""The additional size charged for each mount, since its volume must be placed, replicated and backed up."""
SERVICE_BYTES_MIN = 4 << 10
"""The least size charged for a service, which limits the number of services in a stack."""
SERVICE_BYTES_MAX = 512 << 10
STACK_BYTES_MAX = 2 << 20
BYTES_PER_TASK = 8 << 10
"""The average spec size allowed per task when a stack is at its task limit. Each task repeats some work on its spec."""


def measure_spec(spec: ServiceSpec) -> int:
    """Return a spec's size in bytes, without the contents of configs and secrets, which are stored separately."""
    file_contents = {"template": {"files": {"__all__": {"content_base64"}}}}
    size_bytes = _measure([spec.model_dump(exclude_defaults=True, exclude=file_contents)])
    size_bytes += ENCRYPTED_TEXT_BYTES * len(list_sensitive_texts(spec))
    for mount in spec.template.mounts:
        size_bytes += ENCRYPTED_TEXT_BYTES * len(list_option_values(mount.driver_options))
    # Nodes combine each `allow_from` entry with every port, every route and every address range of a route.
    entry_point_count = len(spec.template.ports) + sum(1 + len(policy.allow_from) for _, policy in spec.served_routes)
    size_bytes += VALUE_BYTES * entry_point_count * len(spec.allow_from or ())
    return max(SERVICE_BYTES_MIN, size_bytes + MOUNT_BYTES * len(spec.template.mounts))


def _measure(values: Iterable[object]) -> int:
    """Return the total size of plain values, including everything nested in them."""
    size_bytes = 0
    for value in values:
        size_bytes += VALUE_BYTES
        if isinstance(value, str):
            size_bytes += len(value.encode(errors="replace"))
        elif isinstance(value, dict):
            keys_bytes = len("".join(value).encode(errors="replace"))
            size_bytes += keys_bytes + _measure(value.values())
        elif isinstance(value, tuple):
            size_bytes += _measure(value)
    return size_bytes
