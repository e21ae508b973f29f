"""Parse a service's scheduling keys: `deploy.placement`, `platform`, and affinities and tolerations in `x-swarmlet`."""

import re

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import ComposeMapping, ConvertibleMapping, key, list_key, list_reader, required_key
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.scalars import (
    boolean,
    integer,
    match_pattern,
    one_of,
    pattern_reader,
    scalar_as_text,
    string,
)
from swarmlet.compose.yaml_nodes import Mapping, Node
from swarmlet.errors import quote_for_message
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.service import placement as model
from swarmlet.model.spec import REPLICAS_MAX

_CONSTRAINT = r"\s*(\S+?)\s*(==|!=)\s*(\S(?:.*\S)?)\s*"
"""Captures the attribute, the operator and the value of `ATTRIBUTE == VALUE`, without the spaces around them."""
_LABEL = r"(node|engine)\.labels\.(?P<name>[A-Za-z0-9][A-Za-z0-9_./-]*)"
platform = pattern_reader(
    r"[a-z0-9]+(/[a-z0-9_]+(/[a-z0-9]+)?)?", "is not a valid platform, write one like linux/arm64"
)
_ATTRIBUTES = (model.NODE_ID, model.HOSTNAME, model.ROLE, model.OS, model.ARCHITECTURE)
_ROLES = ("manager", "worker")


def _read_constraint(node: Node) -> model.Constraint:
    problem = "is not a valid constraint, write one like node.labels.disk==ssd (or !=)"
    attribute, operator, value = match_pattern(node, string(node), _CONSTRAINT, problem).groups()
    if label := re.fullmatch(_LABEL, attribute):
        attribute = model.LABEL_PREFIX + label["name"]
    elif attribute not in _ATTRIBUTES:
        hint = f"write {model.LABEL_PREFIX}NAME or one of {', '.join(_ATTRIBUTES)}"
        raise compose_error_at(node, f"{quote_for_message(attribute)} is not a node attribute, {hint}")
    if attribute == model.ROLE and value not in _ROLES:
        raise compose_error_at(
            node, f"{quote_for_message(value)} is not a valid role, write manager (a voter) or worker"
        )
    return model.Constraint(attribute=attribute, value=value, equal=operator == "==")


def _read_node_label(node: Node) -> str:
    match = match_pattern(node, string(node), _LABEL, "is not a valid node label, write one like node.labels.zone")
    return model.LABEL_PREFIX + match["name"]


class SpreadPreferenceFields(ConvertibleMapping[str]):
    """An item of `deploy.placement.preferences`, which spreads tasks over the values of a node label."""

    spread = required_key(_read_node_label, "node.labels.zone")
    """The label, such as `node.labels.zone`."""


class DeployPlacementFields(ComposeMapping):
    """The keys of `deploy.placement`."""

    constraints = key(list_reader(_read_constraint), (), empty=EmptyRule.COLLECTION)
    """`ATTRIBUTE==VALUE` or `!=`, for `node.labels.NAME`, `node.id`, `node.hostname`, `node.role` (a manager is a Raft
    voter), `node.platform.os` or `node.platform.arch`. A node must meet all constraints.
    """
    spread = list_key(SpreadPreferenceFields.read, name="preferences", empty=EmptyRule.COLLECTION)
    """Spread tasks evenly over the values of a label, and then over nodes."""
    per_node_max = key(integer(0, REPLICAS_MAX), 0, name="max_replicas_per_node")
    """The most tasks on one node."""


def read_service_reference(node: Node) -> str:
    """Parse a reference to a service, written as `NAME` or `STACK.NAME`."""
    reference = string(node)
    stack, dot, name = reference.partition(".")
    is_service = re.fullmatch(SERVICE_NAME_PATTERN, name if dot else reference)
    if not is_service or (dot and not re.fullmatch(NAME_PATTERN, stack)):
        raise compose_error_at(
            node,
            f"{quote_for_message(reference)} is not a valid service name, write NAME (of this stack) or STACK.NAME",
        )
    return reference


def qualify_service(reference: str, context: ParseContext) -> str:
    """Return a service reference as `STACK.NAME`, defaulting to the stack being parsed."""
    return reference if "." in reference else f"{context.stack}.{reference}"


def _read_topology_key(node: Node) -> str:
    return model.NODE_ID if string(node) == "node" else _read_node_label(node)


class AffinityFields(ConvertibleMapping[model.ServiceAffinity | model.NodePreference]):
    """The keys of an affinity to a service or to matching nodes."""

    service = key(read_service_reference, "")
    """The other service: NAME in this stack, or STACK.NAME. A NAME with a dot needs the second form."""
    node_constraint = key(_read_constraint, None, name="node")
    """In place of a service: a constraint that selects nodes to prefer. Never a requirement."""
    per = key(_read_topology_key, model.NODE_ID)
    """The topology domain: `node` (the default), or a label such as `node.labels.zone`."""
    required = key(boolean, None)
    """`true` (the default for services) keeps a task pending until the rule can be met. `false` only prefers it."""

    def to_value(self) -> model.ServiceAffinity | model.NodePreference:
        """Build a service affinity (required by default) or a node preference (never required)."""
        if self.has_key("service") == self.has_key("node"):
            # Either both keys are set, which is reported at `node`, or neither is.
            message = "must name one thing, write 'service: NAME' or 'node: node.labels.disk==ssd'"
            node_key_value = self.node_for_key("node")
            raise (
                compose_error_at(node_key_value, message)
                if node_key_value is not None
                else self.missing_key_error(message)
            )
        if self.node_constraint is None:
            # A service affinity is required by default. An invalid service name is empty here and has been reported, so
            # such a rule is not required by default.
            has_valid_service = self.service != ""
            required = has_valid_service if self.required is None else self.required
            service = qualify_service(self.service, self.parse_context)
            return self.build_model(model.ServiceAffinity, service=service, required=required)
        if self.required:
            message = "a required node affinity is a constraint, write it in deploy.placement.constraints"
            raise compose_error_at(self.node, message)
        return model.NodePreference(constraint=self.node_constraint)


class AntiAffinityFields(ConvertibleMapping[model.ServiceAffinity]):
    """The keys of an anti-affinity to a service."""

    service = required_key(read_service_reference, "db")
    """The other service: NAME in this stack, or STACK.NAME. A NAME with a dot needs the second form. Required."""
    per = key(_read_topology_key, model.NODE_ID)
    """The topology domain: `node` (the default), or a label such as `node.labels.zone`."""
    required = key(boolean, True)
    """`true` (the default) keeps a task pending until the rule can be met. `false` makes it a preference."""

    def to_value(self) -> model.ServiceAffinity:
        """Build the anti-affinity."""
        service = qualify_service(self.service, self.parse_context)
        return self.build_model(model.ServiceAffinity, service=service, anti=True)


class ExtensionPlacementFields(ComposeMapping):
    """The keys of `x-swarmlet.placement`."""

    strategy = key(one_of(*model.PlacementStrategy), model.PlacementStrategy.SPREAD)
    """`spread` (the default) uses as many nodes as possible, and `binpack` as few as possible."""
    affinity = list_key(AffinityFields.read, empty=EmptyRule.COLLECTION)
    """Place tasks near another service's tasks, or on certain nodes."""
    anti_affinity = list_key(AntiAffinityFields.read, empty=EmptyRule.COLLECTION)
    """Keep tasks away from another service's tasks."""


class TolerationFields(ConvertibleMapping[model.Toleration]):
    """The keys of a toleration, which lets tasks run on tainted nodes."""

    taint = key(string, "", name="key")
    """The taint's key. Default: any."""
    value = key(scalar_as_text, None)
    """The taint's value. Default: any."""
    effect = key(one_of(*model.TaintEffect), None)
    """`no-schedule` or `no-execute`. Default: both."""

    def to_value(self) -> model.Toleration:
        """Build the toleration, rejecting an empty mapping."""
        if isinstance(self.node, Mapping) and not self.node.entries:
            message = "is empty, write 'key: NAME' (or 'effect: no-schedule' for every taint with that effect)"
            raise compose_error_at(self.node, message)
        return self.build_model(model.Toleration, key=self.taint)


def build_placement(
    deploy: DeployPlacementFields,
    platform: str,
    extension: ExtensionPlacementFields,
    tolerations: tuple[model.Toleration, ...],
) -> model.Placement:
    """Combine all of a service's scheduling keys into its placement."""
    affinities = (*extension.affinity, *extension.anti_affinity)
    return deploy.build_model(
        model.Placement,
        platform=platform,
        tolerations=tolerations,
        affinities=tuple(affinity for affinity in affinities if isinstance(affinity, model.ServiceAffinity)),
        preferences=tuple(affinity for affinity in affinities if isinstance(affinity, model.NodePreference)),
        strategy=extension.strategy,
    )
