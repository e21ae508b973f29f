"""Randomized simulation of a database under deploys, renames, drains, moves, partitions and stale leaders.

Invariants at every step: a task runs only on the copy that holds its replica's data, and no volume has two writers. The
simulated nodes do not check for an earlier writer themselves, and a partitioned node keeps its tasks running.
"""

from collections import Counter
from random import Random

import hypothesis.strategies as st
from hypothesis import HealthCheck, settings
from hypothesis.stateful import initialize, invariant, rule

from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.service.rollout import Canary, RolloutPolicy
from swarmlet.model.spec import Mount, VolumeMode
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import placement_group
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.volumes.data_nodes import find_refusals
from swarmlet.workloads.controllers.volumes.fencing import check_fencing
from swarmlet.workloads.controllers.volumes.waits import immovable_reason
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.leader_builders import SlowLeaders
from tests.workloads.controllers.volume_builders import ANONYMOUS, PATH, VOLUME, begin_move, finish_move

NODES = ("n1", "n2", "n3")
READER = ServiceId("web.reader")
ROLLOUTS = (
    RolloutPolicy(),
    RolloutPolicy().with_stop_first_order(),
    RolloutPolicy(blue_green=True),
    RolloutPolicy(canary=Canary(steps=(50,), hold_s=0)),
)
MOUNTED = (Phase.STARTING, Phase.RUNNING, Phase.STOPPING, Phase.BACKOFF)


class VolumeLife(SlowLeaders):
    @initialize(
        mounts=st.sampled_from([(VOLUME,), (PATH,), (ANONYMOUS,), ()]), has_started=st.sampled_from([True, True, False])
    )
    def start(self, mounts: tuple[Mount, ...], has_started: bool) -> None:
        self.cluster, self.mounts = FakeCluster.of(*NODES), mounts
        self.cluster.image_volumes = {f"web:{version}": ("/data",) for version in "123"}
        self.is_named = any(mount.source for mount in mounts)
        self.seen: dict[TaskId, Task] = {}
        self.data: dict[tuple[str, int], tuple[VolumeId, NodeId]] = {}
        """Where each replica's data really is."""
        self.deploy("app", "1", 1, ROLLOUTS[0], rounds=5 if has_started else 0)

    # Users

    @rule(
        name=st.sampled_from(["app", "db"]),
        version=st.sampled_from("123"),
        replicas=st.sampled_from([1, 2, 0]),
        rollout=st.sampled_from(ROLLOUTS),
        rounds=st.sampled_from([3, 1, 0]),
    )
    def deploy(self, name: str, version: str, replicas: int, rollout: RolloutPolicy, rounds: int) -> None:
        writer = a_service(
            name, replicas, a_template(version).model_copy(update={"mounts": self.mounts}), rollout=rollout
        )
        read_only = tuple(mount.model_copy(update={"read_only": True}) for mount in self.mounts)
        reader = a_service("reader", template=a_template("0").model_copy(update={"mounts": read_only}))
        writer = writer.model_copy(update={"volume_mode": VolumeMode.PER_REPLICA})
        self.cluster.deploy(a_stack(writer, *([reader] if self.is_named else [])))
        self.the_cluster_works(rounds, is_slow_to_stop=True)

    @rule()
    def remove(self) -> None:
        if self.cluster.state.stacks:
            self.cluster.commit(stacks.build_stack_removal(self.cluster.state, StackName("web")))

    @rule(name=st.sampled_from(NODES), deadline_s=st.sampled_from([None, 0.0]), uncordon=st.booleans())
    def drain_or_uncordon(self, name: str, deadline_s: float | None, uncordon: bool) -> None:
        state = self.cluster.state
        if name in state.nodes:
            drain = nodes.build_node_drain(state, name, self.cluster.now, deadline_s)
            self.commit_if_any(nodes.build_node_update(state, name, cordoned=False) if uncordon else drain)

    @rule(random=st.randoms(use_true_random=False))
    def a_move_advances(self, random: Random) -> None:
        cluster, state = self.cluster, self.cluster.state
        inputs = ReconcileInput(state, cluster.observed, cluster.now)
        moving = [stored.value for stored in state.volumes.values() if stored.value.operation]
        if not moving:
            if names := sorted(name for name, stored in state.volumes.items() if stored.value.is_provisioned):
                begin_move(cluster, [random.choice(names)])
        elif cluster.nodes[moving[0].node].liveness is not Liveness.ALIVE:
            return  # a real move waits until its source has sealed the copy
        elif check_fencing(inputs, moving).is_fenced:
            group = placement_group(state, moving[0])
            refusals = {} if immovable_reason(state, group) else find_refusals(inputs, group)
            target = random.choice([*sorted(node for node in refusals if not refusals[node]), moving[0].node])
            finish_move(cluster, target)
            self.data |= {key: (id_, target) for key, (id_, _) in self.data.items() if id_ == moving[0].id}

    # Nodes and leaders

    @rule(name=st.sampled_from(NODES), liveness=st.sampled_from([Liveness.ALIVE, Liveness.SUSPECT, Liveness.DEAD]))
    def change_liveness(self, name: str, liveness: Liveness) -> None:
        self.cluster.set_liveness(name, liveness)

    @rule(seconds=st.sampled_from([1.0, 31.0, 901.0]))
    def time_passes(self, seconds: float) -> None:
        self.cluster.now += seconds

    @rule(rounds=st.integers(1, 5), is_slow_to_stop=st.booleans())
    def the_cluster_works(self, rounds: int, is_slow_to_stop: bool) -> None:
        for _ in range(rounds):
            self.cluster.reconcile()
            tasks = self.cluster.state.tasks
            self.cluster.nodes_act(
                only=[id_ for id_, task in tasks.items() if task.value.may_start or not is_slow_to_stop]
            )
            self.tasks_run_on_their_data_and_write_alone()

    # Invariants

    @invariant()
    def tasks_run_on_their_data_and_write_alone(self) -> None:
        self.seen |= {id_: stored.value for id_, stored in self.cluster.state.tasks.items()}
        statuses = (status for node in self.cluster.nodes.values() for status in node.tasks.values())
        running = [self.seen[status.task] for status in statuses if status.phase in MOUNTED]
        for task in running:
            copy = task.volumes["/data"].id, task.node
            assert self.data.setdefault(("" if self.is_named else task.service, task.slot), copy) == copy
        writers = Counter(task.volumes["/data"].id for task in running if task.service != READER)
        assert all(count == 1 for count in writers.values())

    def commit_if_any(self, transaction: Transaction) -> None:
        assert not transaction.operations or self.cluster.commit(transaction)

    def teardown(self) -> None:
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        for name in NODES:
            cluster.set_liveness(name, Liveness.ALIVE)
            self.drain_or_uncordon(name, None, uncordon=True)
        cluster.settle()
        if cluster.state.volume_operations:
            self.a_move_advances(Random(0))
        assert cluster.settle().problems == {}
        self.tasks_run_on_their_data_and_write_alone()
        for id_, service in cluster.state.services.items():
            assert len(cluster.ready(id_)) == service.value.spec.replicas


VolumeLife.TestCase.settings = settings(
    max_examples=scaled(30), stateful_step_count=25, suppress_health_check=list(HealthCheck)
)
TestVolumeLife = VolumeLife.TestCase


def test_move_waits_for_a_partitioned_source_whose_stack_was_removed() -> None:
    life = VolumeLife()
    life.start((VOLUME,), has_started=True)
    life.remove()
    life.a_move_advances(Random(0))
    life.change_liveness("n1", Liveness.DEAD)
    life.the_cluster_works(1, is_slow_to_stop=True)

    life.a_move_advances(Random(0))

    life.tasks_run_on_their_data_and_write_alone()
    life.teardown()
