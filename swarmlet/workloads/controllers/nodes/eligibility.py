"""Which nodes a service's tasks may be on, by what these are and by what people say of them. Whether there is room, and
all that concerns new tasks alone, is the scheduler's business.

Tasks that are pinned by their data stay on a draining node until the drain's deadline: no other node can run them.

Rules: all others leave a draining node; what does not tolerate a no-execute taint leaves that node. A cordon, or a
no-schedule taint, moves nothing. A task whose node is not (or no longer) what its service asks for leaves it, unless
its data is there, which it would find nowhere else. Tasks of other revisions are left to the rollout, which replaces
them anyway: those that stand in for them meanwhile are placed as they were. Only members of pods, which leave together,
and tasks of global services, which nobody follows, do not wait for it.

A global service belongs on every node that is up and what it asks for, unless it would have to leave it at once; that a
node is cordoned does not keep it away: it is there for the node's own sake, as a daemon set of Kubernetes.

What a node is: its platform and what constraints say, whatever became of it. A node whose facts have not arrived is
what it should be, until it says otherwise. Who votes may change by itself; so `node.role` decides where a task is
placed, and never that it has to leave. Nor has a task that would leave its data behind.
"""

from collections.abc import Container, Mapping

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.image_cache import volume_key
from swarmlet.model.objects import Node, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, TaskStatus
from swarmlet.model.service.placement import ROLE, Taint, TaintEffect
from swarmlet.model.service.rollout import Order
from swarmlet.model.spec import Mode, ServiceSpec
from swarmlet.workloads.controllers.nodes.records import NodeRecord, request_of
from swarmlet.workloads.scheduler import Cluster, NodeAccount
from swarmlet.workloads.scheduler.filters import DISK_FAILED, ELIGIBILITY
from swarmlet.workloads.scheduler.rules import Prepared, Rules

_RULES = Rules(ELIGIBILITY, ())
_NO_CLUSTER = Cluster(())
_NOBODY = ServiceId("")


class Eligibility:
    def __init__(self, nodes: Mapping[NodeId, NodeAccount], held: Container[ServiceId] = ()) -> None:
        """`held`: services whose tasks stay where their data is (`view.pods.held_by_data`)."""
        self._nodes, self._held = nodes, held
        self._found: dict[tuple[int, NodeId], tuple[ServiceSpec, str]] = {}
        """By the identity of the specification, which is kept so that it stays its own."""

    def update_caches(self, nodes: Mapping[NodeId, NodeAccount]) -> None:
        """Take over nodes that have other images or volumes now; they are what they were in all else."""
        self._nodes = {**self._nodes, **nodes}

    def ineligible_because(self, spec: ServiceSpec, node: NodeId) -> str:
        """Empty where the node is one for the service."""
        if not spec.placement.constraints and not spec.placement.platform:
            return ""
        account = self._nodes.get(node)
        if account is None or account.capacity is None:
            return ""
        key = (id(spec), node)
        if key not in self._found:
            self._found[key] = spec, _ineligible_because(spec, account)
        return self._found[key][1]

    def takes(self, node: Node, spec: ServiceSpec, *, has_task: bool = False) -> bool:
        """Whether a service belongs there that has a task on every node, or any other may go there, while it is up."""
        is_open = has_task or not any(_repels(taint, spec) for taint in node.taints)
        return is_open and not must_leave(node, spec) and not self.ineligible_because(spec, node.id)

    def is_held_by_data(self, service: ServiceId) -> bool:
        """Return whether the service, or another member of its pod, is pinned by its data."""
        return service in self._held

    def why_misplaced(self, service: ServiceId, spec: ServiceSpec, node: NodeId) -> str:
        """Why a task that is there has to leave it; empty where it may stay."""
        return "" if service in self._held else self.ineligible_because(spec, node)

    def is_open(self, node: NodeId, spec: ServiceSpec) -> bool:
        """Whether it takes new tasks of the service, however full it is."""
        account = self._nodes[node]
        is_alive = account.status is NodeStatus.UP and account.liveness is Liveness.ALIVE
        is_closed = account.cordoned or account.disk_failed or any(_repels(taint, spec) for taint in account.taints)
        return is_alive and not is_closed and not self.ineligible_because(spec, node)

    def why_stranded(self, task: Task, spec: ServiceSpec, status: TaskStatus | None) -> str:
        """Why a task has to leave a node that can't start it; empty where no other one is known to do better, or where
        the task belongs there: by its pod or its service. The caller checks whether its data holds it."""
        account = self._nodes.get(task.node)
        if status is None or account is None or spec.mode is Mode.GLOBAL or task.template.pod:
            return ""
        lacks_image = bool(status.lacks_image) and status.lacks_image not in account.images
        lacks_disk = account.disk_failed and status.waits
        if not (lacks_image or lacks_disk) or _volumes_of(task) & account.volumes:
            return ""
        if lacks_disk and any(self.is_open(each, spec) for each in self._nodes):
            return f"{account.name} {DISK_FAILED}"
        alive = (each for each in self._nodes.values() if each.liveness is Liveness.ALIVE)
        others_have_it = lacks_image and any(status.lacks_image in each.images for each in alive)
        return f"{account.name} can't get the image, which others have" if others_have_it else ""


def _volumes_of(task: Task) -> set[str]:
    return {volume_key(each.source) for each in task.template.mounts if each.keeps_data and each.source}


def _ineligible_because(spec: ServiceSpec, node: NodeAccount) -> str:
    lasting = tuple(each for each in spec.placement.constraints if each.attribute != ROLE)
    placement = spec.placement.model_copy(update={"constraints": lasting})
    request = request_of(_NOBODY, spec.template, spec.model_copy(update={"placement": placement}))
    refusal = Prepared.of(request, _NO_CLUSTER, _RULES).refusal(node)
    return f"{node.name}: {refusal}" if refusal else ""


def why_evicted(
    task: Task, record: NodeRecord | None, service: Service | None, eligibility: Eligibility, now: float
) -> str:
    """Empty for a task that may stay where it is."""
    spec = service.spec if service else None
    if record is not None:
        node = record.node
        if node.drain is not None and (node.drain.is_overdue(now) or not eligibility.is_held_by_data(task.service)):
            return f"{node.name} is drained"
        if (taint := repelled_by(node, spec)) is not None:
            return f"{node.name} has the taint {taint.key}"
        is_current = service is not None and task.revision == service.revision
        if service is not None and (is_current or service.spec.mode is Mode.GLOBAL or task.template.pod):
            return eligibility.why_misplaced(service.id, service.spec, node.id) or task.relocate
    return task.relocate


def runs_alone(spec: ServiceSpec) -> bool:
    """Whether no two tasks of one slot may run at once: a successor starts when its predecessor is gone."""
    stop_first = spec.rollout.update.order is Order.STOP_FIRST and not spec.rollout.blue_green
    return stop_first or spec.template.exclusive or any(mount.keeps_data for mount in spec.template.mounts)


def must_leave(node: Node, spec: ServiceSpec | None) -> bool:
    """Whether the service's tasks have to go from there even if no other node takes them."""
    return node.drain is not None or repelled_by(node, spec) is not None


def repelled_by(node: Node, spec: ServiceSpec | None) -> Taint | None:
    """The first taint for which a task that runs there has to go."""
    found = (taint for taint in node.taints if taint.effect is TaintEffect.NO_EXECUTE and _repels(taint, spec))
    return next(found, None)


def _repels(taint: Taint, spec: ServiceSpec | None) -> bool:
    return spec is None or not spec.placement.tolerates(taint)
