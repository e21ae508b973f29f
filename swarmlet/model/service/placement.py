"""Task placement rules: constraints, taints, tolerations, affinities and spreading.

Node attributes are named as in Docker Swarm: `node.id`, `node.hostname`, `node.role`, `node.platform.os`,
`node.platform.arch`, `node.labels.NAME`. As in Swarm, values are compared case-insensitively.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.texts import PublicName, PublicSetting

NODE_ID = "node.id"
HOSTNAME = "node.hostname"
ROLE = "node.role"
OS = "node.platform.os"
ARCHITECTURE = "node.platform.arch"
LABEL_PREFIX = "node.labels."
ZONE = LABEL_PREFIX + "zone"
"""Defaults to the zone in the node's configuration if the node has no such label."""

PRIORITY_MAX = 1_000

_MACHINES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "i686": "386", "i386": "386"}


def normalize_architecture(machine: str) -> str:
    """Convert a kernel machine name (`x86_64`, `aarch64`) to the name that images use (`amd64`, `arm64`)."""
    return _MACHINES.get(machine.lower(), machine.lower())


class TaintEffect(StrEnum):
    """The effect of a taint on tasks that do not tolerate it."""

    NO_SCHEDULE = "no-schedule"
    """No new task without a toleration is placed there."""
    NO_EXECUTE = "no-execute"
    """Running tasks without a toleration are also evicted."""


class Taint(FrozenModel):
    """A mark on a node that repels tasks without a matching toleration, as in Kubernetes."""

    key: PublicName
    value: PublicName = ""
    effect: TaintEffect = TaintEffect.NO_SCHEDULE

    def __str__(self) -> str:
        return f"{self.key}={self.value}:{self.effect}" if self.value else f"{self.key}:{self.effect}"


class Toleration(FrozenModel):
    """A rule that allows a service's tasks on nodes with matching taints."""

    key: PublicName = ""
    """Empty: any taint."""
    value: PublicName | None = None
    """None: any value."""
    effect: TaintEffect | None = None
    """None: any effect."""

    def tolerates(self, taint: Taint) -> bool:
        """Return whether this toleration matches a taint."""
        return self.key in ("", taint.key) and self.value in (None, taint.value) and self.effect in (None, taint.effect)

    def intersection(self, other: "Toleration") -> "Toleration | None":
        """Return the intersection of two tolerations, or None if no taint matches both."""
        # An empty key, and None for a value or effect, match anything. Two different specific values match no taint.
        keys = {self.key, other.key} - {""}
        values = {self.value, other.value} - {None}
        effects = {self.effect, other.effect} - {None}
        if max(len(keys), len(values), len(effects)) > 1:
            return None
        return Toleration(key=next(iter(keys), ""), value=next(iter(values), None), effect=next(iter(effects), None))


def are_platforms_compatible(first_platform: str, second_platform: str) -> bool:
    """Return whether one node can satisfy both platforms. An omitted OS or architecture matches any."""
    first_parts = split_platform(first_platform)
    second_parts = split_platform(second_platform)
    pairs = zip(first_parts, second_parts, strict=True)
    return all(not first or not second or first == second for first, second in pairs)


def split_platform(platform: str) -> tuple[str, str]:
    """Split a platform into (OS, architecture). The architecture is empty if it is not given."""
    os, _, rest = platform.partition("/")
    return os, normalize_architecture(rest.partition("/")[0])


class Constraint(FrozenModel):
    """A placement constraint: `ATTRIBUTE==VALUE` or `ATTRIBUTE!=VALUE`."""

    attribute: PublicName
    value: PublicName
    equal: bool = True

    def is_satisfied_by(self, node_value: str) -> bool:
        """Return whether a node's attribute value satisfies the constraint. Architectures use image naming."""
        expected = normalize_architecture(self.value) if self.attribute == ARCHITECTURE else self.value
        is_match = node_value.casefold() == expected.casefold()
        return is_match if self.equal else not is_match

    def __str__(self) -> str:
        return f"{self.attribute}{'==' if self.equal else '!='}{self.value}"


class ServiceAffinity(FrozenModel):
    """An affinity or anti-affinity to the tasks of a service."""

    service: PublicName
    """A service ID, STACK.NAME."""
    anti: bool = False
    per: PublicName = NODE_ID
    """Topology key: nodes with the same value of this attribute count as one location."""
    required: bool = True


class NodePreference(FrozenModel):
    """A soft constraint that favors matching nodes."""

    constraint: Constraint


class PlacementStrategy(StrEnum):
    """The scheduler's strategy for distributing tasks over nodes."""

    SPREAD = "spread"
    """Use as many nodes as possible."""
    BINPACK = "binpack"
    """Use as few nodes as possible."""


class Placement(FrozenModel):
    """A service's placement rules. They are not part of the task template, so changing them causes no rollout."""

    constraints: tuple[Constraint, ...] = ()
    platform: PublicSetting = ""
    """`OS/ARCHITECTURE` or just `OS`. Empty allows any."""
    architectures: tuple[PublicSetting, ...] | None = None
    """The architectures of the nodes that can run the image, as a deploy has found them. None if they are unknown."""
    spread: tuple[PublicName, ...] = ()
    """Attributes that define failure domains. Tasks are spread evenly over the first, then within it over the next."""
    per_node_max: int = Field(default=0, ge=0)
    """0 is no limit."""
    tolerations: tuple[Toleration, ...] = ()
    affinities: tuple[ServiceAffinity, ...] = ()
    preferences: tuple[NodePreference, ...] = ()
    strategy: PlacementStrategy = PlacementStrategy.SPREAD

    def tolerates(self, taint: Taint) -> bool:
        """Return whether any of the tolerations matches a taint."""
        return any(toleration.tolerates(taint) for toleration in self.tolerations)
