"""Generate valid Kubernetes names, which are DNS labels of at most 63 characters that start with a letter.

A service keeps its name without a stack prefix, because other services connect to it by that name. `_` becomes `-`. If
that or truncation causes a collision, the later name gets a hash suffix. The same applies to derived names such as
`web-published`.

Objects carry Kubernetes' recommended labels, two of which select a service's pods.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.features.kubernetes.core.document import Document, omit_empty
from swarmlet.model.host_names import LABEL_CHARS_MAX, SERVICE_LABEL_CHARS_MAX, short_hash, to_dns_label

NAME_LABEL = "app.kubernetes.io/name"
STACK_LABEL = "app.kubernetes.io/part-of"
MANAGER_LABEL = "app.kubernetes.io/managed-by"
REVISION_ANNOTATION = "swarmlet/revision"
_KEY_STEM_CHARS_MAX = 200
"""Leaves room for a hash suffix within the 253 characters of a ConfigMap key."""
_LABEL_KEY = re.compile(r"([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
_LABEL_VALUE = re.compile(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?")


class KubernetesNames(Struct, frozen=True):
    """The Kubernetes names, labels and selectors for one exported service."""

    stack: str
    name: str
    """The service's name as a valid Kubernetes name."""
    pod: str = ""
    """The name of the pod that the service shares with other services, or "" if it has a pod of its own."""
    pods: Mapping[str, str] = field(default_factory=dict)
    """The pod name of every service in the stack, by Compose name."""
    taken: frozenset[str] = frozenset()
    """The names of all services, aliases and pods in the stack."""
    volumes: Mapping[str, str] = field(default_factory=dict)
    """PersistentVolumeClaim names, by full volume name."""

    def pod_selector(self) -> dict[str, str]:
        """Return the labels that select the service's pods."""
        return {NAME_LABEL: self.pod or self.name, STACK_LABEL: to_dns_label(self.stack)}

    def name_with_suffix(self, suffix: str) -> str:
        """Return a unique name for an auxiliary object of the service, such as `web-published`."""
        name = f"{self.name}-{suffix}"
        return unique_dns_labels([name], LABEL_CHARS_MAX, self.taken)[name]

    def metadata(self, name: str | None = None) -> Document:
        """Return an object's `metadata` with the standard labels. The name defaults to the service's."""
        labels = {NAME_LABEL: self.name, STACK_LABEL: to_dns_label(self.stack), MANAGER_LABEL: "swarmlet"}
        return {"name": name or self.name, "labels": labels}

    def build_manifest(self, kind: str, name: str | None = None, /, **spec: Any) -> Document:
        """Build a manifest, omitting empty spec fields. `kind` includes the API version (`v1 Service`)."""
        version, kind = kind.split()
        return {"apiVersion": version, "kind": kind, "metadata": self.metadata(name), "spec": omit_empty(**spec)}

    def for_whole_pod(self) -> "KubernetesNames":
        """Return the names for objects that belong to the whole pod rather than to one member."""
        return replace(self, name=self.pod) if self.pod else self


def unique_dns_labels(
    original_names: Iterable[str], length_max: int = SERVICE_LABEL_CHARS_MAX, taken: Collection[str] = ()
) -> Mapping[str, str]:
    """Map each name to a unique DNS label that is not in `taken`, adding a hash suffix after a collision."""
    names: dict[str, str] = {}
    used = set(taken)
    for original_name in original_names:
        name = to_dns_label(original_name, length_max)
        suffix = original_name
        # After each collision the suffix is hashed again, which gives another name to try.
        while name in used:
            suffix = short_hash(suffix)
            stem = name[: length_max - len(f"-{suffix}")].rstrip("-")
            name = f"{stem}-{suffix}"
        names[original_name] = name
        used.add(name)
    return names


def config_map_keys(paths: Iterable[str]) -> Mapping[str, str]:
    """Map file paths to unique ConfigMap or Secret keys based on their file names."""
    keys: dict[str, str] = {}
    for path in paths:
        file_name = path.rpartition("/")[2]
        key = re.sub(r"[^-._a-zA-Z0-9]", "_", file_name)[:_KEY_STEM_CHARS_MAX] or "file"
        # Kubernetes rejects the keys `.` and `..`.
        if key in keys.values() or set(key) == {"."}:
            key = f"{key.strip('.') or 'file'}-{short_hash(path)}"
        keys[path] = key
    return keys


def is_valid_label(key: str, value: str) -> bool:
    """Return whether a key and value form a valid Kubernetes label."""
    return is_valid_label_key(key) and _LABEL_VALUE.fullmatch(value) is not None


def is_valid_label_key(key: str) -> bool:
    """Return whether a string is a valid key for a Kubernetes label or annotation."""
    return _LABEL_KEY.fullmatch(key) is not None
