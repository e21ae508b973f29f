"""Where tasks may run: `deploy.placement`, `platform`, and `placement` and `tolerations` of `x-swarmlet`."""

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
        known = f"write {model.LABEL_PREFIX}NAME or one of {', '.join(_ATTRIBUTES)}"
        raise refused(node, f"{shown(attribute)} is nothing that nodes are told apart by, {known}")
    if attribute == model.ROLE and value not in _ROLES:
        raise refused(node, f"{shown(value)} is no role, write manager (a node that votes) or worker")
    return model.Constraint(attribute=attribute, value=value, equal=operator == "==")


def _label(node: Node) -> str:
    found = matched(node, string(node), _LABEL, "is no label of nodes, write one like node.labels.zone")
    return model.LABEL_PREFIX + found[2]


class Spread(Section[str]):
    spread = needed(_label, "node.labels.zone")


class DeployPlacement(Fields):
    constraints = key(each(_constraint), ())
    spread = items(Spread.read, name="preferences")
    per_node_max = key(integer(0, REPLICAS_MAX), 0, name="max_replicas_per_node")


def service_name(node: Node) -> str:
    written = string(node)
    stack, dot, name = written.partition(".")
    is_service = re.fullmatch(SERVICE_NAME_PATTERN, name if dot else written)
    if not is_service or (dot and not re.fullmatch(NAME_PATTERN, stack)):
        raise refused(node, f"{shown(written)} is no service, write NAME (of this stack) or STACK.NAME")
    return written


class Wish(Section[model.ServiceAffinity | model.NodePreference]):
    away = False
    service = key(service_name, "")
    liked = key(_constraint, None, name="node")
    per = key(lambda node: model.NODE_ID if string(node) == "node" else _label(node), model.NODE_ID)
    required = key(boolean, None)
    weight = key(integer(1, model.WEIGHT_MAX), 1)

    def meaning(self) -> model.ServiceAffinity | model.NodePreference:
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
    away = True


class OurPlacement(Fields):
    strategy = key(one_of(*model.Strategy), model.Strategy.SPREAD)
    affinity = items(Wish.read)
    anti_affinity = items(WishAway.read)


class TolerationFields(Section[model.Toleration]):
    taint = key(string, "", name="key")
    value = key(text, None)
    effect = key(one_of(*model.TaintEffect), None)

    def meaning(self) -> model.Toleration:
        if isinstance(self.node, Mapping) and not self.node.entries:
            message = "says nothing, write 'key: NAME' (or 'effect: no-schedule' for every taint of it)"
            raise refused(self.node, message)
        return self.built(model.Toleration, key=self.taint)


def placement_of(
    deploy: DeployPlacement, platform: str, ours: OurPlacement, tolerations: tuple[model.Toleration, ...]
) -> model.Placement:
    wishes = (*ours.affinity, *ours.anti_affinity)
    return deploy.built(
        model.Placement,
        platform=platform,
        tolerations=tolerations,
        affinities=tuple(wish for wish in wishes if isinstance(wish, model.ServiceAffinity)),
        preferences=tuple(wish for wish in wishes if isinstance(wish, model.NodePreference)),
        strategy=ours.strategy,
    )
