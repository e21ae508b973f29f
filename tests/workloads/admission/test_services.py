"""Services of one stack: judged with those that stay as they are, and only by what a change brings."""

import pytest

from swarmlet.model.frozen import encode
from swarmlet.model.ids import ServiceId
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission import DesiredChange, Refused, admit_change
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


def in_pod(name: str, port: int, target: int = 80) -> ServiceSpec:
    template = a_template(ports=[port])
    ports = tuple(each.model_copy(update={"target": target}) for each in template.ports)
    return a_service(name, template=template.model_copy(update={"pod": "shared", "ports": ports}))


def test_a_change_that_does_not_fit_into_its_pod_any_more_is_refused() -> None:
    cluster = FakeCluster()
    cluster.deploy(a_stack(in_pod("app", 8080), in_pod("side", 8081, target=81)))

    with pytest.raises(Refused, match="both listen on port 80 of the network that they share"):
        admit_change(cluster.state, DesiredChange({ServiceId("web.side"): in_pod("side", 8081)}))


def test_an_old_fault_of_a_pod_keeps_nobody_from_changing_it() -> None:
    cluster = FakeCluster()
    cluster.deploy(a_stack(in_pod("app", 8080), in_pod("side", 8081, target=81)))
    state = cluster.state
    stored = state.services[ServiceId("web.side")].value.model_copy(update={"spec": in_pod("side", 8081)})
    state.put(stored.key, encode(stored), state.revision + 1)

    same = state.services[APP].value.spec.model_copy(update={"priority": 1})

    assert admit_change(state, DesiredChange({APP: same})).change.services == {APP: same}
