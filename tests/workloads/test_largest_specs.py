"""No step that runs on an agent's event loop takes a second for any stack within the limits, and others still heal."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import get_args, get_origin

import pytest
from pydantic import BaseModel, ValidationError

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema import REQUEST_VALUES_MAX, RequestModel
from swarmlet.api.service_views import service_view
from swarmlet.cluster.store.limits import TransactionRefused
from swarmlet.features.backups.core.scheduler import plan_backups
from swarmlet.features.volumes.core.failover import start_failovers
from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.main.features import load_routes
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Endpoint, Health, Liveness, Phase
from swarmlet.model.policy import TASKS_MAX
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec
from swarmlet.model.spec_size import BYTES_PER_TASK, SERVICE_BYTES_MAX, SERVICE_BYTES_MIN, STACK_BYTES_MAX, measure_spec
from swarmlet.model.written_values import WrittenValues
from swarmlet.network.routing.egress_policy import EgressPolicyBuilder
from swarmlet.network.routing.relay_sources import AllowedRelaySources
from swarmlet.network.routing.routes import RouteTable
from swarmlet.node.runtime.interface import ContainerSpec
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.tasks.private_values import redact_message
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.limits import check_stored_bytes
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import commands
from swarmlet.workloads.controllers.stacks.diff import declared_fields
from swarmlet.workloads.controllers.stacks.outcomes import judge_deployment
from tests.compose.compose_builders import parse_error
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, run_pass
from tests.workloads.largest_specs import GROWTHS, grow_to

LOOP_CPU_S, THREAD_CPU_S = 1.0, 5.0
"""A thread does not stall the event loop, but other stacks wait for the same thread."""
NODE, WEB = NodeId("a"), ServiceId("big.web")
DEPENDENCIES = {f"ServiceSpec.{name}" for name in ("depends_on", "optional_dependencies", "restarts_with")}
"""They name other services, so `test_the_most_services` tries them."""
TEXTS = sorted(name for name in GROWTHS if name.endswith("(text)") and name.partition("[")[0] not in DEPENDENCIES)
COLLECTIONS = sorted(name for name in GROWTHS.keys() - DEPENDENCIES if not name.endswith("(text)"))
COLLECTIONS.remove("PublishedPort.choice")  # a pair
SET_BY_THE_CLUSTER = {
    "TaskTemplate.linked_revisions",
    "Placement.architectures",
    "ServiceSpec.unlisted_networks",
    "HttpPolicy.original_hosts",
}

# Large inputs are slow.
pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("frozen_heap"), pytest.mark.parts(3)]


class Trial:
    """A cluster with a small stack that must heal, which records the steps that take too long."""

    def __init__(self) -> None:
        self.cluster, self.slow_steps = FakeCluster.of("a", "b", "c"), dict[str, float]()
        self.cluster.deploy(a_stack(a_service(replicas=3)))
        self.cluster.settle()
        self._passes = IncrementalReconciler()

    @contextmanager
    def step(self, name: str, limit_s: float = LOOP_CPU_S) -> Iterator[None]:
        began = time.thread_time()
        try:
            yield
        finally:
            if (took_s := time.thread_time() - began) > limit_s:
                self.slow_steps[name] = round(took_s, 1)

    def run(self, *services: ServiceSpec, may_be_refused: bool = False) -> None:
        cluster = self.cluster
        stack = StackSpec(name="big", services={service.name: service for service in services})
        with suppress(AdmissionError, TransactionRefused) if may_be_refused else nullcontext():
            with self.step("deploy", THREAD_CPU_S):
                deploy = commands.build_deploy(cluster.state, stack, cluster.now)
            with self.step("commit"):
                check_stored_bytes(cluster.state, cluster.store, deploy)
                cluster.commit(deploy)
            self._reconcile()
            self._reconcile()
            self._start_tasks()
            self._run_other_steps()
        cluster.set_liveness("c", Liveness.DEAD)
        self._reconcile()
        assert self.slow_steps == {}
        assert [task.node != "c" for task in cluster.running(APP)].count(True) == 3

    def _inputs(self) -> ReconcileInput:
        cluster = self.cluster
        dead = frozenset(id_ for id_, node in cluster.nodes.items() if node.liveness is Liveness.DEAD)
        return ReconcileInput(
            cluster.state, cluster.observed, cluster.now, failed_nodes=dead, settings=cluster.settings
        )

    def _reconcile(self) -> None:
        inputs = self._inputs()
        with self.step("reconcile"):
            outcome = run_pass(self._passes, inputs)
        for transaction in outcome.transactions:
            with self.step("commit"), suppress(TransactionRefused):  # the leader then sets that service aside
                self.cluster.commit(transaction)

    def _start_tasks(self) -> None:
        for stored in self.cluster.state.tasks.values():
            task = stored.value
            self.cluster.provision(task)
            endpoints = [Endpoint(target_port=port.target, host="10.0.0.1", port=1) for port in task.template.ports]
            self.cluster.publish(task, Phase.RUNNING, Health.HEALTHY, endpoints=endpoints)

    def _run_other_steps(self) -> None:
        inputs = self._inputs()
        state, observed, service = inputs.state, inputs.observed, inputs.state.services[WEB].value
        with self.step("routes"):
            table = RouteTable.from_state(state, observed, NODE)
        assert not table.faults
        steps: dict[str, Callable[[], object]] = {
            "egress": lambda: EgressPolicyBuilder(NODE).update(state, observed, table, (80,)),
            "relays": lambda: AllowedRelaySources().derive_relay_restrictions(state),
            "view": lambda: service_view(ClusterSnapshot(state, observed, {}, NODE, inputs.now), service),
            "verdicts": lambda: judge_deployment(inputs, state.current_deployment(service.stack).value),
            "config": lambda: declared_fields(service.spec, WrittenValues()),
            "volumes": lambda: maintain_volumes(inputs, Decisions()),
            "failovers": lambda: start_failovers(inputs, Decisions()),
            "backups": lambda: plan_backups(inputs),
            "scale": lambda: commands.build_scale(state, WEB, service.spec.replicas + 1),
            "restart": lambda: commands.build_restart(state, WEB, "salt"),
        }
        for task in state.tasks_of(WEB)[:1]:
            template = task.value.template
            spec = ContainerSpec(task=task.value.id, service=WEB, name="web", template=template)
            steps["container"] = lambda spec=spec: container_payload(spec, "test", NODE, "bridge")
            steps["redaction"] = lambda task=task: redact_message("failed", task.value, task.value.template, ())
        for name, run in steps.items():
            with self.step(name), suppress(AdmissionError):
                run()


def with_replicas(spec: ServiceSpec, size_bytes: int) -> ServiceSpec:
    """Return the service with as many replicas as fit into a size."""
    replicated = spec.model_copy(update={"replicas": 2})  # a count other than the default adds to the size
    replicas = size_bytes // max(measure_spec(replicated), BYTES_PER_TASK)
    autoscale = spec.autoscale and spec.autoscale.model_copy(
        update={"replicas_min": replicas, "replicas_max": replicas}
    )
    return spec.model_copy(update={"replicas": replicas, "autoscale": autoscale})


def list_collections(annotation: object) -> Iterator[str]:
    for argument in get_args(annotation):
        yield from list_collections(argument)
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            if {get_origin(part) for part in (field.annotation, *get_args(field.annotation))} & {tuple, dict}:
                yield f"{annotation.__name__}.{name}"
            yield from list_collections(field.annotation)


def test_every_list_and_mapping_of_a_service_is_tried() -> None:
    assert set(list_collections(ServiceSpec)) - set(COLLECTIONS) == SET_BY_THE_CLUSTER | DEPENDENCIES | {
        "PublishedPort.choice"
    }


@pytest.mark.full
@pytest.mark.parametrize("field", COLLECTIONS)
def test_the_longest_list(field: str) -> None:
    Trial().run(grow_to(GROWTHS[field], SERVICE_BYTES_MAX))


@pytest.mark.full
@pytest.mark.parametrize("field", TEXTS)
def test_the_longest_text(field: str) -> None:
    Trial().run(grow_to(GROWTHS[field], SERVICE_BYTES_MAX), may_be_refused=True)


@pytest.mark.full
@pytest.mark.parametrize("size_bytes", [BYTES_PER_TASK, SERVICE_BYTES_MAX])
@pytest.mark.parametrize("field", COLLECTIONS)
def test_the_most_tasks_of_a_size(field: str, size_bytes: int) -> None:
    Trial().run(with_replicas(grow_to(GROWTHS[field], size_bytes), TASKS_MAX * BYTES_PER_TASK))


@pytest.mark.full
@pytest.mark.parametrize("field", ["TaskTemplate.ports", "ServiceSpec.ingress", "HttpPolicy.allow_from"])
def test_allowed_callers_for_the_longest_list(field: str) -> None:
    callers = tuple(AllowedSource(addresses=f"10.{number // 256}.{number % 256}.0/24") for number in range(1_000))

    def grow(length: int) -> ServiceSpec:
        return GROWTHS[field](length).model_copy(update={"allow_from": callers})

    Trial().run(grow_to(grow, SERVICE_BYTES_MAX))


@pytest.mark.parametrize("dependencies", [1, pytest.param(50, marks=pytest.mark.full)])
def test_the_most_services(dependencies: int) -> None:
    names = ["web", *(f"s{number}" for number in range(1, STACK_BYTES_MAX // SERVICE_BYTES_MIN))]
    services = (
        a_service(name, depends_on=dict.fromkeys(names[at + 1 : at + 1 + dependencies], DependencyCondition.STARTED))
        for at, name in enumerate(names)
    )
    Trial().run(*services)


@pytest.mark.parametrize(
    "service",
    [
        f"{{image: x, command: [{'a,' * (SERVICE_BYTES_MAX // 64)}]}}",
        f"{{image: x, labels: {{a: {'a' * SERVICE_BYTES_MAX}}}}}",
        f"{{image: x, tmpfs: [{','.join(f'/{number}' for number in range(200))}]}}",
    ],
    ids=["count", "length", "mounts"],
)
def test_the_parser_refuses_a_larger_service(service: str) -> None:
    error = parse_error(f"services:\n  web: {service}")

    assert error.place.line == 2 and "512 KiB are allowed" in error.message


def test_the_parser_refuses_a_larger_stack() -> None:
    count = STACK_BYTES_MAX // SERVICE_BYTES_MIN + 1
    error = parse_error("services:\n" + "".join(f"  s{number}: {{image: x}}\n" for number in range(count)))

    assert error.place.line == count + 1 and "split the stack" in error.message


def test_every_request_body_has_a_bounded_number_of_values() -> None:
    """Otherwise the agent would describe an error for each of two million values."""
    body = json.dumps({"unknown": [0] * REQUEST_VALUES_MAX})
    load_routes()  # which imports all request models

    for model in RequestModel.__subclasses__():
        with pytest.raises(ValidationError, match="at most 50,000 values") as refused:
            model.model_validate_json(body)
        assert refused.value.error_count() == 1
