"""A host of the volume simulation that runs any number of containers, and reports their health as an agent does."""

from enum import StrEnum
from typing import TYPE_CHECKING

from typing_extensions import override

from swarmlet.model.exclusive import KILL_S
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.state import ClusterState
from tests.features.volumes.core.modelled_host import Container, Host

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

SLOW_START_S = 15
OBSERVATION_S = 2
RESTART_INTERVAL_S = 2
CRASH_LOOP_RESTARTS = 3


class Behaviour(StrEnum):
    """What a container does. It is the last word of its image's tag."""

    GOOD = "good"
    SLOW = "slow"
    CRASHING = "crashing"

    @classmethod
    def of(cls, image: str) -> "Behaviour":
        return cls(image.rpartition("-")[2])


class ServiceHost(Host):
    sim: "ReleaseSimulation"

    def __init__(self, simulation: "ReleaseSimulation", node: NodeId) -> None:
        super().__init__(simulation, node)
        self.boot_count = 0
        self.served_ids: set[TaskId] = set()
        """The tasks that a client has reached."""
        self.started_at: dict[TaskId, float] = {}

    def is_ready(self, task: Task) -> bool:
        behaviour = Behaviour.of(task.template.image)
        if task.id not in self.containers or behaviour is Behaviour.CRASHING:
            return False
        return self._measure_ready_s(task) >= 0

    @override
    def _reconcile_tasks(self, state: ClusterState) -> None:
        sim = self.sim
        tasks = {task.id: task for task in state.tasks_on(self.node)}
        for id_, container in self.containers.items():
            if container.exits_at is None and not (id_ in tasks and tasks[id_].may_start):
                container.exits_at = sim.now + sim.rng.choice((1, 1, 2, 4))

        if self.is_reachable and sim.has_leader:
            expected_ids = [id_ for id_, task in tasks.items() if task.may_start or id_ in self.containers]
            leased_ids = [id_ for id_ in expected_ids if tasks[id_].template.needs_lease]
            for id_ in sim.grant_leases(self.node, leased_ids):
                self.leases[id_] = sim.now + tasks[id_].template.lease_s - KILL_S

        for task in tasks.values():
            is_volume_in_use = any(self.is_mounted(ref.id) for ref in task.volumes.values())
            if task.may_start and task.id not in self.containers and not is_volume_in_use:
                self._try_to_start(state, task)

        known_tasks = {id_: container.task for id_, container in self.containers.items()} | tasks
        self.agent.statuses = {id_: self._describe(task) for id_, task in known_tasks.items()}

    def _try_to_start(self, state: ClusterState, task: Task) -> None:
        if self._may_mount(state, task):
            self.sim.check_mount(self, task)
            self.containers[task.id] = Container(task)
            self.started_at[task.id] = self.sim.now

    def _measure_ready_s(self, task: Task) -> float:
        start_s = SLOW_START_S if Behaviour.of(task.template.image) is Behaviour.SLOW else 1
        return self.sim.now - self.started_at[task.id] - start_s

    def _describe(self, task: Task) -> TaskStatus:
        """Return a task's status, which is the earlier object if nothing has changed."""
        earlier = self.agent.statuses.get(task.id)
        identity = {"task": task.id, "service": task.service, "revision": task.revision}
        fields = {**identity, "resumptions": task.resumptions, **self._examine(task)}
        status = TaskStatus(changed_at=earlier.changed_at if earlier else self.sim.now, **fields)
        if earlier is None or (earlier.phase, earlier.health) != (status.phase, status.health):
            return status.model_copy(update={"changed_at": self.sim.now})
        return earlier if status == earlier else status

    def _examine(self, task: Task) -> dict[str, object]:
        if task.id not in self.containers:
            return {"phase": Phase.PENDING if task.may_start else Phase.STOPPED}
        if self.containers[task.id].exits_at is not None:
            return {"phase": Phase.STOPPING}
        if Behaviour.of(task.template.image) is Behaviour.CRASHING:
            restarts = int(self.sim.now - self.started_at[task.id]) // RESTART_INTERVAL_S
            crash = {"restarts": restarts, "crash_looping": restarts >= CRASH_LOOP_RESTARTS, "exit_code": 1}
            return {"phase": Phase.BACKOFF, "never_ready": True, "message": "exited with status 1", **crash}
        if not self.is_ready(task):
            return {"phase": Phase.RUNNING, "health": Health.UNKNOWN, "never_ready": True}
        is_observed = self._measure_ready_s(task) < OBSERVATION_S
        return {"phase": Phase.RUNNING, "health": Health.HEALTHY, "in_observation": is_observed}
