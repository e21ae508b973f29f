"""Export a service's placement as Kubernetes scheduling fields, with notes that warn the user about differences."""

from collections.abc import Iterable

from swarmlet.features.kubernetes.core.document import BREAKS, Document, ExportNotes, omit_empty
from swarmlet.features.kubernetes.core.names import NAME_LABEL, STACK_LABEL, is_valid_label
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.model.host_names import to_dns_label
from swarmlet.model.service import placement as model

HOSTNAME_LABEL = "kubernetes.io/hostname"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
_WELL_KNOWN_NODE_LABELS = {
    model.HOSTNAME: HOSTNAME_LABEL,
    model.NODE_ID: HOSTNAME_LABEL,
    model.ARCHITECTURE: "kubernetes.io/arch",
    model.OS: "kubernetes.io/os",
    model.ZONE: "topology.kubernetes.io/zone",
}
_EFFECTS = {model.TaintEffect.NO_SCHEDULE: "NoSchedule", model.TaintEffect.NO_EXECUTE: "NoExecute"}
_CONSTRAINTS_KEY = "deploy.placement.constraints"
_TOLERATIONS_KEY = "x-swarmlet.tolerations"


def build_scheduling_fields(member: PodMember) -> Document:
    """Return the scheduling fields of a service's pod spec."""
    placement = member.spec.placement
    selector = member.names.pod_selector()
    notes = member.notes
    uses_binpack = placement.strategy is model.PlacementStrategy.BINPACK
    notes.add_if(uses_binpack, "x-swarmlet.placement.strategy", "is a setting of the whole scheduler")
    message = "Kubernetes waits 5 minutes for an unreachable node, unless a toleration says otherwise"
    notes.add_if(member.spec.replace_after_s is not None, "x-swarmlet.replace_after", message)
    node_affinity = _build_node_affinity(member)

    # Kubernetes can limit replicas per node only to 1, through an anti-affinity of the pods to each other.
    replicas_per_node_max = placement.per_node_max
    notes.add_if(replicas_per_node_max > 1, "deploy.placement.max_replicas_per_node", "only 1 is supported: omitted")
    one_per_node = (
        [{"labelSelector": {"matchLabels": selector}, "topologyKey": HOSTNAME_LABEL}]
        if replicas_per_node_max == 1
        else []
    )
    affinity = omit_empty(
        nodeAffinity=node_affinity,
        podAffinity=_build_pod_affinity(member, required=[], anti=False),
        podAntiAffinity=_build_pod_affinity(member, required=one_per_node, anti=True),
    )

    # Spreading over a node label is only a preference, so it must never keep a pod from being scheduled.
    spread_constraints = []
    for label in placement.spread:
        spread_constraints.append(
            {
                "maxSkew": 1,
                "topologyKey": kubernetes_node_label(label),
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": selector},
            }
        )
    return omit_empty(
        affinity=affinity,
        topologySpreadConstraints=spread_constraints,
        tolerations=[_convert_toleration(toleration, notes) for toleration in placement.tolerations],
        priorityClassName=priority_class_name(member.spec.priority),
    )


def priority_class_name(priority: int) -> str | None:
    """Return the PriorityClass name for a priority, or None for the default priority 0."""
    if not priority:
        return None
    return f"swarmlet-minus-{-priority}" if priority < 0 else f"swarmlet-{priority}"


def build_priority_class(priority: int) -> Document:
    """Build the PriorityClass manifest for a priority."""
    metadata = {"name": priority_class_name(priority)}
    return {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": metadata, "value": priority}


def kubernetes_node_label(attribute: str) -> str:
    """Return the Kubernetes node label for a node attribute, using well-known labels such as the zone's."""
    return _WELL_KNOWN_NODE_LABELS.get(attribute) or attribute.removeprefix(model.LABEL_PREFIX)


def _build_node_affinity(member: PodMember) -> Document:
    """Build `nodeAffinity`: constraints and the platform become required terms, preferences become preferred ones."""
    placement = member.spec.placement
    notes = member.notes
    constraints = (*placement.constraints, *_convert_platform(placement.platform, notes))
    expressions = [_build_match_expression(constraint, notes) for constraint in constraints]
    notes.add_if(placement.constraints, _CONSTRAINTS_KEY, "pods stay pending until nodes have these names or labels")
    required = {"nodeSelectorTerms": [{"matchExpressions": expressions}]} if expressions else None

    preferred = []
    for preference in placement.preferences:
        term = {"matchExpressions": [_build_match_expression(preference.constraint, notes)]}
        preferred.append({"weight": 1, "preference": term})
    return _build_affinity_rules(required, preferred)


def _build_affinity_rules(required: object, preferred: list[Document]) -> Document:
    """Put required and preferred terms under Kubernetes' field names, omitting empty ones."""
    suffix = "DuringSchedulingIgnoredDuringExecution"
    return omit_empty(**{f"required{suffix}": required, f"preferred{suffix}": preferred})


def _convert_platform(platform: str, notes: ExportNotes) -> Iterable[model.Constraint]:
    """Convert a platform such as `linux/arm64/v8` to constraints. Kubernetes nodes do not report the variant."""
    system, _, machine_and_variant = platform.partition("/")
    machine, _, variant = machine_and_variant.partition("/")
    notes.add_if(variant, "platform", f"the variant {variant} is not supported: any {machine} matches")
    for attribute, value in ((model.OS, system), (model.ARCHITECTURE, machine)):
        if value:
            yield model.Constraint(attribute=attribute, value=value)


def _build_match_expression(constraint: model.Constraint, notes: ExportNotes) -> Document:
    """Convert a constraint such as `node.labels.disk == ssd` to a match expression on node labels."""
    if constraint.attribute == model.ROLE:
        is_manager = constraint.is_satisfied_by("manager")
        notes.add(_CONSTRAINTS_KEY, f"node.role is mapped to the label {CONTROL_PLANE_LABEL}")
        return {"key": CONTROL_PLANE_LABEL, "operator": "Exists" if is_manager else "DoesNotExist"}
    notes.add_if(
        constraint.attribute == model.NODE_ID,
        _CONSTRAINTS_KEY,
        f"node.id is mapped to {HOSTNAME_LABEL}: write the node's name",
        BREAKS,
    )
    key = kubernetes_node_label(constraint.attribute)
    operator = "In" if constraint.equal else "NotIn"
    value = constraint.value
    if constraint.attribute == model.ARCHITECTURE:
        value = model.normalize_architecture(value)
    notes.add_if(
        not is_valid_label(key, value), _CONSTRAINTS_KEY, f"{key}={value} is not a valid Kubernetes node label", BREAKS
    )
    return {"key": key, "operator": operator, "values": [value]}


def _build_pod_affinity(member: PodMember, required: list[Document], *, anti: bool) -> Document:
    """Build `podAffinity`, or `podAntiAffinity` if `anti` is set. Required terms are appended to `required`."""
    names = member.names
    preferred = []
    for affinity in member.spec.placement.affinities:
        if affinity.anti is not anti:
            continue
        # A service of this stack may run in a shared pod, whose labels carry the pod's name instead of the service's.
        stack, _, name = affinity.service.partition(".")
        pod_name = names.pods.get(name) if stack == names.stack else None
        labels = {NAME_LABEL: pod_name or to_dns_label(name), STACK_LABEL: to_dns_label(stack)}
        term = {"labelSelector": {"matchLabels": labels}, "topologyKey": kubernetes_node_label(affinity.per)}
        if affinity.required:
            required.append(term)
        else:
            preferred.append({"weight": 1, "podAffinityTerm": term})
        message = f"{affinity.service} is found only in the same namespace"
        member.notes.add_if(stack != names.stack, "x-swarmlet.placement.affinity", message)
    return _build_affinity_rules(required, preferred)


def _convert_toleration(toleration: model.Toleration, notes: ExportNotes) -> Document:
    """Convert a toleration. In Kubernetes, a toleration without a key must match every value."""
    key = toleration.key
    effect = toleration.effect
    value = toleration.value if key else None

    is_value_dropped = value != toleration.value
    dropped_note = f"the value {toleration.value!r} is not supported without a key: taints with any value are tolerated"
    notes.add_if(is_value_dropped, _TOLERATIONS_KEY, dropped_note)
    invalid_note = f"{key}={value or ''} is not a valid Kubernetes taint"
    notes.add_if(key and not is_valid_label(key, value or ""), _TOLERATIONS_KEY, invalid_note, BREAKS)

    operator = "Exists" if value is None else "Equal"
    return omit_empty(key=key or None, operator=operator, value=value, effect=_EFFECTS[effect] if effect else None)
