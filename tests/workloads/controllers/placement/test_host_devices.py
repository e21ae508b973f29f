"""A task with `devices` starts on a node that has them, and is not evicted when one disappears."""

import pytest

from swarmlet.model.ids import NodeId
from swarmlet.model.policy import SecurityLevel, SecurityPolicy
from swarmlet.model.service.container import ContainerOptions, Device
from swarmlet.model.spec import Mount, MountKind, ServiceMode, ServiceSpec
from swarmlet.model.transaction import build_write
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

KVM = "/dev/kvm"
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")


def a_user(name: str = "app", **changes: object) -> ServiceSpec:
    options = ContainerOptions(devices=(Device(source=KVM, target=KVM),))
    return a_service(name, template=a_template().model_copy(update={"options": options, **changes}))


def a_cluster() -> FakeCluster:
    """Return three nodes, of which only the last has the device."""
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.device_paths = {NodeId("n1"): ["/dev/"], NodeId("n2"): ["/dev/"], NodeId("n3"): ["/dev/", KVM]}
    cluster.commit(build_write(SecurityPolicy(scope="web", level=SecurityLevel.PRIVILEGED), None))
    cluster.settle()
    return cluster


@pytest.mark.parametrize(
    "services",
    [
        [a_user().model_copy(update={"replicas": 3})],
        [a_user().model_copy(update={"mode": ServiceMode.GLOBAL})],
        [a_user(mounts=(DATA,))],
        [a_user("second", mounts=(DATA,)), a_user(mounts=(DATA,), options=ContainerOptions())],
    ],
    ids=["replicas", "global", "volume", "shared-volume"],
)
def test_tasks_run_only_on_the_node_with_the_device(services: list[ServiceSpec]) -> None:
    cluster = a_cluster()

    cluster.deploy(a_stack(*services))

    assert not cluster.settle().problems
    assert {task.node for task in cluster.ready()} == {"n3"}


@pytest.mark.parametrize("mode", [ServiceMode.REPLICATED, ServiceMode.GLOBAL])
def test_running_task_stays_when_its_device_disappears(mode: ServiceMode) -> None:
    cluster = a_cluster()
    cluster.deploy(a_stack(a_user().model_copy(update={"mode": mode})))
    cluster.settle()
    (task,) = cluster.ready()

    cluster.device_paths |= {NodeId("n1"): ["/dev/", KVM], NodeId("n3"): ["/dev/"]}
    cluster.settle()

    assert task in cluster.ready()


def test_waiting_task_starts_when_its_device_appears() -> None:
    cluster = a_cluster()
    cluster.device_paths[NodeId("n3")] = ["/dev/"]
    cluster.settle()
    cluster.deploy(a_stack(a_user()))
    assert set(cluster.reconcile().problems[APP].per_node.values()) == {"has no /dev/kvm"}

    cluster.device_paths[NodeId("n2")] = ["/dev/", KVM]
    cluster.settle()

    assert [task.node for task in cluster.ready()] == ["n2"]
