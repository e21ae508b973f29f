"""The host name that a replica with data keeps for life, since programs such as RabbitMQ name their data after it.

The name is `SERVICE-SLOT`, or `SERVICE-NODE` in a global service. It leaves out the stack, so that data can be restored
into another stack, and it equals the pod's name in an exported StatefulSet. Changing these rules orphans data.
"""

import hashlib
import re

LABEL_CHARS_MAX = 63
SERVICE_LABEL_CHARS_MAX = 47
"""The longest service part of a host name, which leaves room for the replica number or node name."""


def replica_host_name(service: str, slot: int, node_name: str) -> str:
    """Return the permanent host name of a replica. A global service has slot 0, so the node's name is used."""
    return to_dns_label(f"{host_name_prefix(service)}{slot or node_name}")


def format_stack_label(stack: str) -> str:
    """Return the DNS label with which the ingress hosts of a clone begin."""
    return stack.replace("_", "-")


def host_name_prefix(service: str) -> str:
    """Return the start that the host names of a service's replicas have in common."""
    return f"{to_dns_label(service.lower(), SERVICE_LABEL_CHARS_MAX)}-"


def to_dns_label(text: str, length_max: int = LABEL_CHARS_MAX) -> str:
    """Convert text to a DNS label that starts with a letter. Long names are truncated and get a hash suffix."""
    label = re.sub(r"[^a-z0-9-]+", "-", text.lower()).strip("-")
    if not label or not label[0].isalpha():
        label = f"x-{label}".rstrip("-")
    if len(label) <= length_max:
        return label
    suffix = f"-{short_hash(text)}"
    return label[: length_max - len(suffix)].rstrip("-") + suffix


def short_hash(text: str) -> str:
    """Return a six-character hash for making names unique."""
    return hashlib.sha256(text.encode()).hexdigest()[:6]
