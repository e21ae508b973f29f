"""Parse a service's scheduling keys: `deploy.placement`, `platform`, and affinities and tolerations in `x-swarmlet`."""

import re

from swarmlet.errors import shown
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.service import placement as model
from swarmlet.model.spec import REPLICAS_MAX
from swarmlet.workloads.compose.keys import Fields, Section, each, items, key, needed
from swarmlet.workloads.compose.marks import Mapping, Node
from swarmlet.workloads.compose.reading import refused
from swarmlet.workloads.compose.scalars import boolean, integer, matched, matching, one_of, string, text

_CONSTRAINT = r"\s*(\S+?)\s*(==|!=)\s*(\S(?:.*\S)?)\s*"
_LABEL = r"(node|engine)\.labels\.([A-Za-z0-9][A-Za-z0-9_./-]*)"
platform = matching(r"[a-z0-9]+(/[a-z0-9_]+(/[a-z0-9]+)?)?", "is no platform, write one like linux/arm64")
_ATTRIBUTES = (model.NODE_ID, model.HOSTNAME, model.ROLE, model.OS, model.ARCHITECTURE)
_ROLES = ("manager", "worker")


def _constraint(node: Node) -> model.Constraint:
    problem = "is no constraint, write one like node.labels.disk==ssd (or !=)"
    attribute, operator, value = matched(node, string(node), _CONSTRAINT, problem).groups()
    if label := re.fullmatch(_LABEL, attribute):
        attribute = model.LABEL_PREFIX + label[2]
    elif attribute not in _ATTRIBUTES:
        hint = f"write {model.LABEL_PREFIX}NAME or one of {', '.join(_ATTRIBUTES)}"
        raise refused(node, f"{shown(attribute)} is nothing that nodes are told apart by, {hint}")
    if attribute == model.ROLE and value not in _ROLES:
        raise refused(node, f"{shown(value)} is no role, write manager (a node that votes) or worker")
    return model.Constraint(attribute=attribute, value=value, equal=operator == "==")


def _label(node: Node) -> str:
    match = matched(node, string(node), _LABEL, "is no label of nodes, write one like node.labels.zone")
    return model.LABEL_PREFIX + match[2]


class Spread(Section[str]):
    """An item of `deploy.placement.preferences`, which spreads tasks over the values of a node label."""

    spread = needed(_label, "node.labels.zone")


class DeployPlacement(Fields):
    """The keys of `deploy.placement`."""

    constraints = key(each(_constraint), ())
    spread = items(Spread.read, name="preferences")
    per_node_max = key(integer(0, REPLICAS_MAX), 0, name="max_replicas_per_node")


def service_name(node: Node) -> str:
    """Parse a reference to a service, written as `NAME` or `STACK.NAME`."""
    reference = string(node)
    stack, dot, name = reference.partition(".")
    is_service = re.fullmatch(SERVICE_NAME_PATTERN, name if dot else reference)
    if not is_service or (dot and not re.fullmatch(NAME_PATTERN, stack)):
        raise refused(node, f"{shown(reference)} is no service, write NAME (of this stack) or STACK.NAME")
    return reference


class Wish(Section[model.ServiceAffinity | model.NodePreference]):
    """The keys of an affinity to a service or to matching nodes."""

    away = False
    service = key(service_name, "")
    liked = key(_constraint, None, name="node")
    per = key(lambda node: model.NODE_ID if string(node) == "node" else _label(node), model.NODE_ID)
    required = key(boolean, None)
    weight = key(integer(1, model.WEIGHT_MAX), 1)

    def meaning(self) -> model.ServiceAffinity | model.NodePreference:
        """Build a service affinity (required by default) or a node preference (never required)."""
        if self.has("service") == self.has("node"):
            message = "must name one thing, write 'service: NAME' or 'node: node.labels.disk==ssd'"
            both = self.node_of("node")
            raise refused(both, message) if both is not None else self.lack(message)
        if self.liked is None:
            required = self.required if self.required is not None else self.service != ""
            service = self.service if "." in self.service else f"{self.reading.stack}.{self.service}"
            return self.built(model.ServiceAffinity, service=service, away=self.away, required=required)
        if self.required:
            message = "what is required of nodes is a constraint, write it in deploy.placement.constraints"
            raise refused(self.node, message)
        return model.NodePreference(constraint=self.liked, away=self.away, weight=self.weight)


class WishAway(Wish):
    """The keys of an anti-affinity to a service or to matching nodes."""

    away = True


class OurPlacement(Fields):
    """The keys of `x-swarmlet.placement`."""

    strategy = key(one_of(*model.Strategy), model.Strategy.SPREAD)
    affinity = items(Wish.read)
    anti_affinity = items(WishAway.read)


class TolerationFields(Section[model.Toleration]):
    """The keys of a toleration, which lets tasks run on tainted nodes."""

    taint = key(string, "", name="key")
    value = key(text, None)
    effect = key(one_of(*model.TaintEffect), None)

    def meaning(self) -> model.Toleration:
        """Build the toleration, rejecting an empty mapping."""
        if isinstance(self.node, Mapping) and not self.node.entries:
            message = "says nothing, write 'key: NAME' (or 'effect: no-schedule' for every taint of it)"
            raise refused(self.node, message)
        return self.built(model.Toleration, key=self.taint)


def placement_of(
    deploy: DeployPlacement, platform: str, extension: OurPlacement, tolerations: tuple[model.Toleration, ...]
) -> model.Placement:
    """Combine all of a service's scheduling keys into its placement."""
    affinities = (*extension.affinity, *extension.anti_affinity)
    return deploy.built(
        model.Placement,
        platform=platform,
        tolerations=tolerations,
        affinities=tuple(affinity for affinity in affinities if isinstance(affinity, model.ServiceAffinity)),
        preferences=tuple(affinity for affinity in affinities if isinstance(affinity, model.NodePreference)),
        strategy=extension.strategy,
    )
