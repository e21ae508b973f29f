"""Incremental reconcile passes match full passes (`FakeCluster` compares them on every pass)."""

from importlib import import_module
from random import Random

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Health, Phase
from swarmlet.model.spec import DependencyCondition, MaxUnavailable, Resources, ServiceMode, ServiceSpec
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.outcome import DEFAULT_SETTINGS, ReconcileInput
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack, a_template, run_pass
from tests.workloads.controllers.job_builders import JobCluster, a_job

NAMES = ("n1", "n2", "n3")
BIG, SMALL = ServiceId("big.app"), ServiceId("small.app")


def a_settled_cluster(*stack_names: str) -> FakeCluster:
    cluster = FakeCluster.of(*NAMES)
    for name in stack_names:
        cluster.deploy(a_stack(a_service(replicas=2, template=a_template(memory_mib=1000)), name=name))
    cluster.settle()
    cluster.now += 30
    cluster.settle()
    return cluster


def test_single_task_change_needs_no_full_pass() -> None:
    cluster = a_settled_cluster("big", "small")
    before = cluster.partial_passes

    cluster.publish(cluster.running(SMALL)[0], Phase.BACKOFF, Health.UNHEALTHY, message="keeps ending")
    cluster.decide()
    cluster.publish(cluster.running(SMALL)[0], Phase.RUNNING, Health.HEALTHY)
    cluster.decide()

    assert cluster.partial_passes == before + 2


def test_pending_service_is_placed_when_another_frees_capacity() -> None:
    cluster = a_settled_cluster("small")
    cluster.deploy(a_stack(a_service(replicas=3, template=a_template(memory_mib=3500)), name="big"))
    cluster.settle()
    assert len(cluster.running(BIG)) == 1, "two of three nodes have a small task"

    cluster.commit(stacks.build_scale(cluster.state, SMALL, 0))
    cluster.settle()

    assert len(cluster.running(BIG)) == 3


def test_dependent_starts_when_its_dependency_is_ready() -> None:
    cluster = a_settled_cluster("other")
    waits = {"db": DependencyCondition.HEALTHY}

    cluster.deploy(a_stack(a_service("db"), a_service("app", depends_on=waits), name="web"))
    cluster.settle()

    assert len(cluster.ready(ServiceId("web.app"))) == 1


def test_blocked_pod_eviction_does_not_force_full_passes() -> None:
    cluster = a_settled_cluster("small")
    pod = a_template().model_copy(update={"pod": "p"})
    spec = a_service("db", template=pod).model_copy(update={"max_unavailable": MaxUnavailable(count=0)})
    cluster.deploy(a_stack(spec, a_service("side", template=pod), name="pod"))
    cluster.settle()
    (task,) = cluster.running(ServiceId("pod.db"))
    assert cluster.commit(nodes.build_node_drain(cluster.state, task.node, cluster.now, None))
    cluster.settle()
    before = cluster.partial_passes

    cluster.publish(cluster.running(SMALL)[0], Phase.BACKOFF, Health.UNHEALTHY, message="keeps ending")
    outcome = cluster.decide()

    assert "waits for eviction" in outcome.problems[ServiceId("pod.db")].message
    assert cluster.partial_passes == before + 1


def test_quarantined_service_does_not_force_full_passes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = a_settled_cluster("big", "small")
    faulty = {BIG}
    _break(monkeypatch, faulty)
    cluster.decide()
    before = cluster.partial_passes

    cluster.publish(cluster.running(SMALL)[0], Phase.BACKOFF, Health.UNHEALTHY, message="keeps ending")
    assert "failed to reconcile it" in cluster.decide().problems[BIG].message
    faulty.clear()
    assert BIG not in cluster.decide().problems

    assert cluster.partial_passes == before + 2


def sized(memory_mib: int, replicas: int = 1, priority: int = 0, version: str = "1") -> ServiceSpec:
    service = a_service(replicas=replicas, template=a_template(version, memory_mib))
    return service.model_copy(update={"priority": priority})


def test_preemptor_waits_normally_once_the_preempted_job_is_removed() -> None:
    cluster = JobCluster(endless=True)
    cluster.add_node("n1")
    cluster.deploy(a_job(memory_mib=2000, completions=2, parallelism=2))
    cluster.settle()
    cluster.deploy(a_stack(sized(3500, priority=5), name="big"))
    cluster.reconcile()
    assert "for preempted tasks to stop" in cluster.reconcile().problems[BIG].message

    assert cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))

    assert "for stopping tasks to release their resources" in cluster.decide().problems[BIG].message


def test_quarantined_service_is_not_a_preemption_candidate() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(sized(2000), name="small"))
    cluster.deploy(a_stack(sized(0), name="faulty"))
    cluster.settle()
    cluster.deploy(a_stack(sized(3500, priority=5), name="big"))
    cluster.reconcile()
    inputs = ReconcileInput(
        cluster.state, cluster.observed, cluster.now, quarantined={ServiceId("faulty.app"): "a fault"}
    )
    passes = IncrementalReconciler()
    assert "for preempted tasks to stop" in run_pass(passes, inputs).problems[BIG].message

    assert cluster.commit(stacks.build_stack_removal(cluster.state, StackName("small")))

    outcome = run_pass(passes, replace(inputs, state=cluster.state))
    assert "for stopping tasks to release their resources" in outcome.problems[BIG].message


def test_pending_task_is_placed_as_soon_as_an_unknown_task_times_out() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(sized(2000), name="small"))
    cluster.reconcile()
    assert cluster.commit(stacks.build_scale(cluster.state, SMALL, 0))
    cluster.reconcile()
    cluster.now += DEFAULT_SETTINGS.unknown_after_s - 1
    cluster.deploy(a_stack(sized(3500), name="big"))
    cluster.reconcile()
    assert "for stopping tasks to release their resources" in cluster.reconcile().problems[BIG].message

    cluster.now += 1
    cluster.reconcile()

    assert len(cluster.running(BIG)) == 1


def test_pending_service_accounts_for_a_stop_decided_in_the_same_pass() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(sized(2000), name="small"))
    cluster.deploy(a_stack(sized(1), name="slow"))
    cluster.settle()
    assert cluster.commit(stacks.build_stack_removal(cluster.state, StackName("slow")))
    cluster.deploy(a_stack(sized(100, version="2"), name="small"))
    cluster.deploy(a_stack(sized(3500), name="big"))
    cluster.reconcile()
    cluster.reconcile()
    assert "no node can run" in cluster.reconcile().problems[BIG].message

    cluster.publish(cluster.running(SMALL)[-1], Phase.RUNNING, Health.HEALTHY, changed_at=cluster.now - 60)

    assert "for stopping tasks to release their resources" in cluster.decide().problems[BIG].message


def test_pending_service_sees_a_missing_image_immediately() -> None:
    cluster = FakeCluster.of("n1")
    small = sized(2000).model_copy(update={"name": "small"})
    cluster.deploy(a_stack(small, name="big"))
    cluster.settle()
    cluster.deploy(a_stack(small, sized(3500), name="big"))
    assert "memory" in cluster.settle().problems[BIG].per_node["n1"]

    cluster.publish(cluster.running(ServiceId("big.small"))[0], Phase.PULLING, missing_image=image_name_hash("web:1"))

    assert cluster.decide().problems[BIG].per_node == {"n1": "could not pull the image"}


def _break(patch: pytest.MonkeyPatch, faulty: set[ServiceId]) -> None:
    """Make planning raise an exception for the services in `faulty`."""
    module = import_module("swarmlet.workloads.controllers.reconcile")
    finish = module.finalize_plan

    def finish_or_fail(plan: ServicePlan) -> None:
        if plan.service.id in faulty:
            raise KeyError("nobody foresaw this")
        finish(plan)

    patch.setattr(module, "finalize_plan", finish_or_fail)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(scaled(12)))
def test_incremental_pass_matches_full_pass_under_random_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, cluster, faulty = Random(seed), FakeCluster.of(*NAMES), set[ServiceId]()
    cluster.restarts_of_bad = 5
    _break(monkeypatch, faulty)

    for _ in range(60):
        _something_happens(rng, cluster)
        if rng.random() < 0.1:
            faulty ^= {rng.choice([*sorted(cluster.state.services), BIG])}
        for transaction in cluster.decide().transactions[: rng.choice([1, 100, 100])]:
            cluster.commit(transaction)
        if rng.random() < 0.8:
            cluster.nodes_act(only=[task for task in sorted(cluster.state.tasks) if rng.random() < 0.7])
        cluster.now += rng.choice([0.0, 0.3, 1.0, 1.0, 6.0, 40.0])

    assert cluster.partial_passes > 20


def _something_happens(rng: Random, cluster: FakeCluster) -> None:
    stack, state = rng.choice(["a", "b", "c"]), cluster.state
    services = sorted(state.services)
    match rng.randrange(12):
        case 0 | 1:
            cluster.deploy(a_stack(*_some_services(rng), name=stack))
        case 2:
            cluster.deploy(a_job(rng.choice(["1", "2"]), memory_mib=rng.choice([0, 1500]), completions=2))
        case 3 if services:
            chosen = rng.choice(services)
            if state.services[chosen].value.spec.mode is ServiceMode.REPLICATED and chosen != "web.work":
                cluster.commit(stacks.build_scale(state, chosen, rng.randrange(5)))
        case 4 if StackName(stack) in state.stacks:
            cluster.commit(stacks.build_stack_removal(state, StackName(stack)))
        case 5 if state.nodes:
            cluster.bad_images ^= {f"web:{rng.choice('123')}"}
        case 6 if state.nodes:
            name = rng.choice(sorted(state.nodes))
            if state.nodes[name].value.drain is None:
                cluster.commit(nodes.build_node_drain(state, name, cluster.now, rng.choice([None, 20.0])))
            else:
                cluster.commit(nodes.build_node_update(state, name, cordoned=False))
        case 7 if running := [task.value for task in state.tasks.values() if task.value.desired == "run"]:
            task = rng.choice(sorted(running, key=lambda service: service.id))
            cluster.publish(task, rng.choice([Phase.BACKOFF, Phase.RUNNING]), rng.choice(list(Health)))
        case 8 if running := [task.value for task in state.tasks.values() if task.value.desired == "run"]:
            task = rng.choice(sorted(running, key=lambda service: service.id))
            cluster.publish(
                task, Phase.PULLING, missing_image=image_name_hash(task.template.image), message="no such host"
            )
        case 9:
            node = cluster.nodes[NodeId(rng.choice(NAMES))]
            assert node.facts is not None
            images = tuple(image_name_hash(f"web:{version}") for version in "123" if rng.random() < 0.5)
            cluster.nodes[node.id] = replace(node, facts=node.facts.model_copy(update={"images": images}))


def _some_services(rng: Random) -> list[ServiceSpec]:
    version, memory = rng.choice("123"), rng.choice([0, 500, 1500, 3500])
    template = a_template(version, memory_mib=memory)
    if rng.random() < 0.25:
        together = template.model_copy(update={"pod": "p", "reservations": Resources()})
        return [a_service(name, 2, together) for name in ("app", "web")]
    waits = {"app": rng.choice([DependencyCondition.STARTED, DependencyCondition.HEALTHY])}
    return [
        a_service("app", rng.randrange(1, 4), template).model_copy(update={"priority": rng.choice([0, 0, 0, 5])}),
        a_service("web", replicas=2, template=a_template(rng.choice("123")), depends_on=rng.choice([{}, waits])),
        a_service("agent", mode=ServiceMode.GLOBAL, template=a_template("1")),
    ][: rng.randrange(1, 4)]
