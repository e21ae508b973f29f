"""Admission rules for nodes: valid and limited labels and taints, and deletion only of failed nodes."""

import re
from collections.abc import Iterator

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NODES, Node, NodeStatus
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind

LABELS_MAX = 64
TAINTS_MAX = 16
"""Labels and taints are limited because every node keeps them in memory and every placement checks them."""
LABEL_CHARS_MAX = 253
_KEY = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._/-]*[A-Za-z0-9])?")
_VALUE = re.compile(r"([A-Za-z0-9]([A-Za-z0-9._/-]*[A-Za-z0-9])?)?")


def check_label_syntax(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject new labels and taints with an invalid key or value."""
    for id_, node in _list_updated_nodes(review):
        stored = review.state.nodes.get(id_)
        existing_pairs = _label_and_taint_pairs(stored.value) if stored else []
        for key, value in _label_and_taint_pairs(node):
            if (key, value) not in existing_pairs and (problem := describe_invalid_label(key, value)):
                yield AdmissionRefusal("bad-label", NODES + id_, f"label or taint '{key}': {problem}")


def check_label_count(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject changes that grow a node's labels or taints beyond the limit."""
    for id_, node in _list_updated_nodes(review):
        stored = review.state.nodes.get(id_)
        for kind, count_max in (("labels", LABELS_MAX), ("taints", TAINTS_MAX)):
            count = len(getattr(node, kind))
            old_count = len(getattr(stored.value, kind)) if stored else 0
            if count > max(count_max, old_count):
                message = (
                    f"{node.name} would have {count} {kind}, but at most {count_max} are allowed: remove some first"
                )
                yield AdmissionRefusal(f"too-many-{kind}", NODES + id_, message)


def check_node_deletion(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject deleting a node that is up. A node that is down or has left may be deleted, even if it has tasks."""
    for id_, updated_node in review.change.nodes.items():
        if updated_node is not None:
            continue
        node = review.state.nodes[id_].value
        if node.status is NodeStatus.UP:
            message = f"{node.name} is up and would rejoin immediately: stop its agent first, or drain it"
            yield AdmissionRefusal("node-is-up", node.key, message, RefusalKind.CONFLICT)


def _list_updated_nodes(review: AdmissionReview) -> list[tuple[NodeId, Node]]:
    """Return the nodes that the change updates, without those that it deletes."""
    return [(id_, node) for id_, node in review.change.nodes.items() if node is not None]


def _label_and_taint_pairs(node: Node) -> list[tuple[str, str]]:
    pairs = list(node.labels.items())
    for taint in node.taints:
        pairs.append((taint.key, taint.value))
    return pairs


def describe_invalid_label(key: str, value: str) -> str:
    """Return why a label or taint is invalid, or an empty string."""
    for text, pattern, subject in ((key, _KEY, "the key"), (value, _VALUE, f"the value '{value}'")):
        if len(text) > LABEL_CHARS_MAX or not pattern.fullmatch(text):
            remedy = f"write at most {LABEL_CHARS_MAX} letters, digits and . _ - / (not at the ends)"
            return f"{subject} can't be used, {remedy}"
    return ""
