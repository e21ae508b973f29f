"""Differences in a service between nodes are reported even though the service works."""

from msgspec.structs import replace

from swarmlet.api.service_views import describe_node_inconsistencies
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import (
    Address,
    HostPorts,
    Liveness,
    NodeFacts,
    NodeProblems,
    ObservedNode,
    ObservedState,
    Phase,
    TaskStatus,
)
from swarmlet.model.spec import PublishedPort, ServiceSpec, TaskTemplate

TEMPLATE = TaskTemplate(image="app:1", ports=(PublishedPort(target=22, published=22),))
REVISION = TEMPLATE.revision()
APP = Service(
    id=ServiceId("web.app"),
    stack=StackName("web"),
    spec=ServiceSpec(name="app", template=TEMPLATE),
    revision=REVISION,
)


def a_node(name: str, image_id: str = "", architecture: str = "x86_64") -> ObservedNode:
    facts = NodeFacts(name=name, version="1", runtime="podman", architecture=architecture, cpus=1, memory_bytes=1)
    status = TaskStatus(task=TaskId(name), service=APP.id, revision=REVISION, phase=Phase.RUNNING, image_id=image_id)
    address = Address("10.0.0.1", 8421)
    return ObservedNode(NodeId(name), name, address, Liveness.ALIVE, facts, {status.task: status})


def differences_text(*nodes: ObservedNode) -> str:
    tasks = [
        Task(
            id=TaskId(node.name), service=APP.id, slot=1, node=node.id, revision=REVISION, template=TEMPLATE,
            created_at=1.0,
        )
        for node in nodes
    ]  # fmt: skip
    return describe_node_inconsistencies(ObservedState({node.id: node for node in nodes}), APP, tasks)


def test_unavailable_port_is_reported_with_the_affected_nodes() -> None:
    one, two = a_node("n1"), a_node("n2")
    unbound = replace(one, node_problems=NodeProblems(ports={22: "address already in use"}))
    used = replace(two, ports=HostPorts(others=(22,)))

    assert differences_text(unbound, used) == "port 22 is not served on n1, n2: address already in use"
    assert differences_text(one, used) == "port 22 is not served on n2: it is in use by another program"
    assert differences_text(one, replace(used, liveness=Liveness.DEAD)) == ""


def test_different_images_under_one_tag_are_reported_with_their_nodes() -> None:
    assert differences_text(a_node("n1", "aaa"), a_node("n2", "bbb"), a_node("n3", "aaa")) == (
        "its tasks run different images named 'app:1', aaa on n1 and n3, bbb on n2: load one of them on all nodes, "
        "then 'swarmlet restart --rolling web.app'"
    )
    assert differences_text(a_node("n1", "aaa"), a_node("n2", "aaa"), a_node("n3")) == ""
    assert differences_text(a_node("n1", "aaa"), a_node("n2", "bbb", "aarch64")) == "", "each platform has its own"
