"""User-facing views derived from desired and observed state."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmlet.api import agent_context
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.services import PullView, ServiceState
from swarmlet.api.service_views import service_views
from swarmlet.features.nodes.views import node_views
from swarmlet.features.stacks.routes.networks import network_members
from swarmlet.features.stacks.routes.stacks import stack_view
from swarmlet.features.stacks.routes.tasks import task_views
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName, TaskId
from swarmlet.model.image_cache import repository_hash
from swarmlet.model.objects import DesiredTaskState, Node, NodeStatus, Service, ServiceIp, Stack, Task
from swarmlet.model.observed import (
    Address,
    Health,
    LastCrash,
    Liveness,
    NodeFacts,
    NodeProblems,
    NodeUsage,
    ObservedNode,
    ObservedState,
    Phase,
    PullProgress,
    ServiceProblem,
    TaskStatus,
)
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.spec import Mount, MountKind, ServiceMode, ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState

NOW = 1_000.0
N1, N2 = NodeId("n1"), NodeId("n2")
WEB = ServiceId("hello.web")
TEMPLATE = TaskTemplate(image="web:1")


def a_task(number: int, node: NodeId = N1, **changes: Any) -> Task:
    fields = {
        "id": TaskId(f"t{number}"),
        "service": WEB,
        "slot": number,
        "node": node,
        "revision": TEMPLATE.revision(),
        "template": TEMPLATE,
        "created_at": 900.0,
    }
    return Task(**(fields | changes))


def a_status(task: Task, phase: Phase = Phase.RUNNING, health: Health = Health.HEALTHY, **changes: Any) -> TaskStatus:
    return TaskStatus(task=task.id, service=task.service, revision=task.revision, phase=phase, health=health, **changes)


def a_moment(
    tasks: list[Task],
    statuses: list[TaskStatus],
    *,
    replicas: int = 2,
    mode: ServiceMode = ServiceMode.REPLICATED,
    liveness: dict[NodeId, Liveness] | None = None,
    problems: dict[ServiceId, ServiceProblem] | None = None,
    is_stopped: bool = False,
) -> ClusterSnapshot:
    spec = ServiceSpec(name="web", template=TEMPLATE, replicas=replicas, mode=mode)
    stored = [
        Stack(name=StackName("hello"), services=("web",), deployed_at=900.0),
        Service(id=WEB, stack=StackName("hello"), spec=spec, revision=TEMPLATE.revision(), is_stopped=is_stopped),
        *(Node(id=node, name=f"host-{node}", status=NodeStatus.UP, status_since=1.0) for node in (N1, N2)),
        *tasks,
    ]
    state = ClusterState.from_entries(((thing.key, encode(thing), 1) for thing in stored), revision=7)
    by_task = {status.task: status for status in statuses}
    observed = {
        node: ObservedNode(
            node,
            f"host-{node}",
            Address("10.0.0.1", 8421),
            (liveness or {}).get(node, Liveness.ALIVE),
            tasks={task.id: by_task[task.id] for task in tasks if task.node == node and task.id in by_task},
            problems=(problems or {}) if node == N1 else {},
        )
        for node in (N1, N2)
    }
    return ClusterSnapshot(
        state, ObservedState(observed), {N1: RaftRole.LEADER, N2: RaftRole.VOTER}, leader=N1, now=NOW
    )


async def test_a_service_has_converged_when_every_desired_task_is_ready() -> None:
    tasks = [a_task(1), a_task(2, N2)]

    (view,) = await service_views(a_moment(tasks, [a_status(task) for task in tasks]))

    assert (view.state, view.ready, view.desired, view.problem) == (ServiceState.HEALTHY, 2, 2, "")
    assert view.status == "healthy"


async def test_a_task_on_a_suspected_node_does_not_count_as_ready() -> None:
    tasks = [a_task(1), a_task(2, N2)]

    (view,) = await service_views(a_moment(tasks, [a_status(t) for t in tasks], liveness={N2: Liveness.SUSPECT}))

    assert (view.state, view.ready) == (ServiceState.PROGRESSING, 1)


async def test_an_outdated_task_that_still_runs_keeps_a_service_from_having_converged() -> None:
    old = a_task(3, revision=RevisionHash("old"))
    tasks = [a_task(1), a_task(2, N2), old]

    (view,) = await service_views(a_moment(tasks, [a_status(task) for task in tasks]))

    assert (view.state, view.outdated) == (ServiceState.PROGRESSING, 1)


async def test_task_that_exited_successfully_counts_as_converged() -> None:
    task = a_task(1)

    (view,) = await service_views(
        a_moment([task], [a_status(task, Phase.EXITED, Health.UNKNOWN, exit_code=0)], replicas=1)
    )

    assert view.state is ServiceState.HEALTHY


async def test_failed_task_that_is_not_restarted_makes_a_service_stuck() -> None:
    task = a_task(1)
    failed = a_status(task, Phase.EXITED, Health.UNKNOWN, exit_code=3, message="exited with status 3")

    (view,) = await service_views(a_moment([task], [failed], replicas=1))

    assert (view.state, view.ready, view.problem) == (ServiceState.FAILING, 0, "exited with status 3")


async def test_a_global_service_wants_a_task_on_every_node_that_is_up() -> None:
    (view,) = await service_views(a_moment([], [], mode=ServiceMode.GLOBAL))

    assert view.desired == 2


async def test_a_service_that_cant_be_placed_is_stuck_and_says_why_per_node() -> None:
    problem = ServiceProblem(service=WEB, message="2 tasks can't be placed", per_node={"host-n1": "needs 4 GiB"})

    (view,) = await service_views(a_moment([], [], problems={WEB: problem}))

    assert view.state is ServiceState.FAILING
    assert view.per_node == {"host-n1": "needs 4 GiB"}


async def test_converged_service_shows_no_placement_problems() -> None:
    """Its tasks must leave a draining node but fit nowhere else. The drain status reports that instead."""
    problem = ServiceProblem(service=WEB, message="the relocation waits", per_node={"host-n1": "is cordoned"})
    task = a_task(1)

    (view,) = await service_views(a_moment([task], [a_status(task)], replicas=1, problems={WEB: problem}))

    assert (view.state, view.problem, view.per_node) == (ServiceState.HEALTHY, "", {})


@pytest.mark.parametrize("phase", [Phase.PENDING, Phase.PULLING])
async def test_failed_image_pull_makes_a_service_stuck_even_while_retrying(phase: Phase) -> None:
    task = a_task(1)
    status = a_status(task, phase, Health.UNKNOWN, message="no such image")

    (view,) = await service_views(a_moment([task], [status], replicas=1))

    assert (view.state, view.problem) == (ServiceState.FAILING, "no such image")


async def test_an_image_that_is_being_fetched_for_the_first_time_is_progress() -> None:
    task = a_task(1)

    (view,) = await service_views(a_moment([task], [a_status(task, Phase.PULLING, Health.UNKNOWN)], replicas=1))

    assert view.state is ServiceState.PROGRESSING


async def test_a_crash_loop_makes_a_service_stuck() -> None:
    task = a_task(1)
    looping = a_status(task, Phase.BACKOFF, Health.UNKNOWN, restarts=3, message="exited with status 1")

    (view,) = await service_views(a_moment([task], [looping], replicas=1))

    assert (view.state, view.problem) == (ServiceState.FAILING, "exited with status 1")


@pytest.mark.parametrize(("last_seen", "status"), [(Phase.RUNNING, "stopping"), (Phase.STOPPED, "stopped")])
async def test_service_is_not_stopped_while_it_may_run_on_a_dead_node(last_seen: Phase, status: str) -> None:
    task = a_task(1, N2, desired=DesiredTaskState.STOP)
    snapshot = a_moment([task], [a_status(task, last_seen)], liveness={N2: Liveness.DEAD}, is_stopped=True)

    (view,) = await service_views(snapshot)

    assert (view.status, "may still run on host-n2" in view.problem) == (status, status == "stopping")


def test_a_task_of_a_dead_node_has_an_unknown_phase() -> None:
    task = a_task(1, N2)

    (view,) = task_views(a_moment([task], [a_status(task)], liveness={N2: Liveness.DEAD}), [task])

    assert (view.phase, view.ready, view.node) == ("unknown", False, "host-n2")


def test_a_task_without_a_status_is_pending() -> None:
    task = a_task(1, desired=DesiredTaskState.STOP, stop_reason="scaled down")

    (view,) = task_views(a_moment([task], []), [task])

    assert (view.phase, view.message) == ("pending", "scaled down")


def test_nodes_are_listed_with_role_and_tasks() -> None:
    first, second = node_views(a_moment([a_task(1), a_task(2)], []))

    assert (first.name, first.role, first.tasks) == ("host-n1", RaftRole.LEADER, 2)
    assert (second.name, second.role, second.tasks) == ("host-n2", RaftRole.VOTER, 0)


def test_stack_has_the_state_of_its_worst_service() -> None:
    view = stack_view(a_moment([], []), StackName("hello"))

    assert view.state is ServiceState.PROGRESSING


def test_task_usage_is_shown_as_measured_by_its_node() -> None:
    task = a_task(1)
    moment = a_moment([task], [a_status(task)])
    usage = {N1: NodeUsage(tasks={task.id: (250, 2048)})}
    known = replace(moment, observed=ObservedState(moment.observed.nodes, usage))

    (measured,) = task_views(known, [task])
    (unmeasured,) = task_views(moment, [task])

    assert (measured.cpus_used, measured.memory_used_bytes) == (0.25, 2 << 20)
    assert (unmeasured.cpus_used, unmeasured.memory_used_bytes) == (None, None)


def test_node_problems_are_shown_only_while_it_is_alive() -> None:
    moment = a_moment([], [], liveness={N2: Liveness.DEAD})
    problems = NodeProblems(messages=("podman is not responding",), ports={22: "address already in use"})
    nodes = {id_: replace(node, node_problems=problems) for id_, node in moment.observed.nodes.items()}

    alive, dead = node_views(replace(moment, observed=ObservedState(nodes)))

    assert alive.problems == ["podman is not responding", "published port 22: address already in use"]
    assert dead.problems == []


async def test_serving_tasks_of_any_revision_count_as_ready() -> None:
    old = [a_task(number, revision=RevisionHash("old")) for number in (1, 2)]
    new = a_task(9, N2, slot=1)

    (view,) = await service_views(a_moment([*old, new], [a_status(task) for task in (*old, new)]))

    assert (view.ready, view.updated, view.outdated, view.state) == (2, 1, 2, ServiceState.PROGRESSING)


@pytest.mark.parametrize(
    ("mounts", "state", "problem"),
    [
        ((), ServiceState.PROGRESSING, ""),
        (
            (Mount(kind=MountKind.VOLUME, target="/data", source="web_data"),),
            ServiceState.HEALTHY,
            "stays on host-n1, which its placement excludes: its data is there (see 'swarmlet volume move')",
        ),
    ],
)
async def test_service_has_not_converged_while_a_movable_task_violates_its_placement(
    mounts: tuple[Mount, ...], state: ServiceState, problem: str
) -> None:
    """A new constraint has just been deployed and no task has moved yet."""
    task = a_task(1)
    moment = a_moment([task], [a_status(task)], replicas=1)
    elsewhere = Placement(constraints=(Constraint(attribute="node.hostname", value="host-n2"),))
    stored = moment.state.services[WEB].value
    template = stored.spec.template.model_copy(update={"mounts": mounts})
    spec = stored.spec.model_copy(update={"placement": elsewhere, "template": template})
    changed = stored.model_copy(update={"spec": spec})
    facts = NodeFacts(name="host-n1", version="1", runtime="podman", cpus=4, memory_bytes=2**30)
    nodes = {id_: replace(node, facts=facts) for id_, node in moment.observed.nodes.items()}

    moment.state.put(changed.key, encode(changed), 8)

    (view,) = await service_views(replace(moment, observed=ObservedState(nodes)))

    assert (view.state, view.ready, view.problem) == (state, 1, problem)


def test_networks_are_listed_with_their_services_and_aliases() -> None:
    def a_service(name: str, **spec: Any) -> Service:
        created = ServiceSpec(name=name, template=TEMPLATE, **spec)
        return Service(
            id=ServiceId(f"hello.{name}"), stack=StackName("hello"), spec=created, revision=TEMPLATE.revision()
        )

    objects = [
        a_service("web"),
        a_service("db", networks={"hello_default": (), "back": ("data", "db")}),
        ServiceIp(address="10.211.0.5", service=WEB),
    ]
    state = ClusterState.from_entries(
        [(stored.key, encode(stored), number) for number, stored in enumerate(objects, 1)], len(objects)
    )

    found = [(member.network, member.service, member.address, member.names) for member in network_members(state)]
    assert found == [
        ("back", "hello.db", "", ["db", "data"]),
        ("hello_default", "hello.db", "", ["db"]),
        ("hello_default", "hello.web", "10.211.0.5", ["web"]),
    ]


async def test_a_crash_loop_is_a_problem_also_while_the_task_is_ready() -> None:
    task = a_task(1)

    (view,) = await service_views(a_moment([task], [a_status(task, crash_looping=True)], replicas=1))

    assert (view.state, view.status, view.crash_looping) == (ServiceState.PROGRESSING, "crash loop", 1)
    assert "crash loop: see 'swarmlet diagnose hello.web'" in view.problem


@pytest.mark.parametrize(
    ("restarts", "ran_s", "age_s", "status"),
    [(2, 60, 100, "warning"), (2, 60, 130, "healthy"), (1, 60, 5, "healthy"), (2, 86400, 700, "healthy")],
)
async def test_service_is_not_called_healthy_between_slow_crashes(
    restarts: int, ran_s: float, age_s: float, status: str
) -> None:
    task = a_task(1)
    crash = LastCrash(at=a_moment([], []).now - age_s, by="itself", exit_code=1, ran_s=ran_s)

    (view,) = await service_views(a_moment([task], [a_status(task, restarts=restarts, last_crash=crash)], replicas=1))

    assert (view.state, view.status) == (ServiceState.HEALTHY, status)


async def test_long_listing_yields_to_the_event_loop_but_reads_one_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_context, "SLICE_S", 0.0)
    live = a_moment([], [])
    before = live.state.revision
    asyncio.get_running_loop().call_soon(setattr, live.state, "revision", before + 1)

    assert await live.build_views(lambda snapshot, _: snapshot.state.revision, range(3)) == [before] * 3
    assert live.state.revision == before + 1


async def test_a_changing_service_shows_the_steps_of_its_tasks_and_the_bytes_of_their_pulls() -> None:
    pulling, observed = a_task(1), a_task(2, N2)
    statuses = [a_status(pulling, Phase.PULLING, Health.UNKNOWN), a_status(observed, in_observation=True)]
    snapshot = a_moment([pulling, observed], statuses)
    pulls = {repository_hash("web"): PullProgress(done_bytes=3, total_bytes=8)}
    nodes = {**snapshot.observed.nodes, N1: replace(snapshot.observed.nodes[N1], pulls=pulls)}

    (view,) = await service_views(ClusterSnapshot(snapshot.state, ObservedState(nodes), {}, leader=N1, now=NOW))

    assert view.steps == {"pulling": 1, "observing": 1}
    assert view.pull == PullView(done_bytes=3, total_bytes=8)


async def test_a_service_whose_tasks_have_finished_has_succeeded() -> None:
    task = a_task(1)

    (view,) = await service_views(a_moment([task], [a_status(task, Phase.EXITED, exit_code=0)], replicas=1))

    assert view.status == "succeeded"


async def test_service_is_not_healthy_while_a_task_is_observed() -> None:
    task = a_task(1)

    (view,) = await service_views(a_moment([task], [a_status(task, in_observation=True)], replicas=1))

    assert (view.state, view.ready) == (ServiceState.PROGRESSING, 1)


async def test_task_that_keeps_crashing_in_its_window_is_failing_even_while_it_is_ready() -> None:
    task = a_task(1)
    status = a_status(task, in_observation=True, early_crashes=3, restarts=3, message="exited with status 1")

    (view,) = await service_views(a_moment([task], [status], replicas=1))

    assert (view.state, view.problem) == (ServiceState.FAILING, "exited with status 1")
