"""Tests for computing usage rates, throttling their publication, and sampling the fake runtime."""

from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Health, NodeUsage, Phase, TaskStatus
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerSpec, ContainerUsage
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.node.usage.meter import UsageMeter
from swarmlet.node.usage.throttle import BUDGET_BYTES_S, BURST_S, COARSE_S, OVERHEAD_BYTES, UsagePublishThrottle
from tests.network.routing.test_encrypted_headers import KnownTexts
from tests.node.runtime.fake_runtime import FakeRuntime

ONE, TWO = TaskId("one"), TaskId("two")
MIB = 1024 * 1024


def test_a_rate_needs_two_samples_and_covers_the_window() -> None:
    meter = UsageMeter(window_s=10)

    meter.record_sample({ONE: ContainerUsage(5.0, MIB)}, {ONE}, now=0)
    assert meter.current_usage() == {}
    for at, cpu_s in ((5, 7.5), (10, 7.5), (15, 7.5), (20, 8.5)):
        meter.record_sample({ONE: ContainerUsage(cpu_s, 2 * MIB)}, {ONE}, now=at)

    assert meter.current_usage() == {ONE: (100, 2048)}, "a second in the last ten"


def test_startup_cpu_use_is_discarded_once_the_task_is_ready() -> None:
    meter = UsageMeter()
    meter.record_sample({ONE: ContainerUsage(0.0, MIB)}, set(), now=0)
    meter.record_sample({ONE: ContainerUsage(5.0, MIB)}, set(), now=5)
    assert meter.current_usage() == {ONE: (1000, 1024)}, "people see it"

    meter.record_sample({ONE: ContainerUsage(10.0, MIB)}, {ONE}, now=10)
    assert meter.current_usage() == {}, "once ready it is measured anew"
    meter.record_sample({ONE: ContainerUsage(10.5, MIB)}, {ONE}, now=15)

    assert meter.current_usage() == {ONE: (100, 1024)}


def test_restart_resets_the_rate_and_an_exited_container_is_dropped() -> None:
    meter = UsageMeter()
    meter.record_sample({ONE: ContainerUsage(50.0, MIB)}, {ONE}, now=0)
    meter.record_sample({ONE: ContainerUsage(0.1, MIB)}, {ONE}, now=5)
    assert meter.current_usage() == {}
    meter.record_sample({ONE: ContainerUsage(0.6, MIB)}, {ONE}, now=10)
    assert meter.current_usage() == {ONE: (100, 1024)}

    meter.record_sample({}, set(), now=15)

    assert meter.current_usage() == {}


def usage(cpu_milli: int, memory_kib: int = 10_000, task: TaskId = ONE) -> NodeUsage:
    return NodeUsage(tasks={task: (cpu_milli, memory_kib)})


def test_small_changes_are_not_published() -> None:
    news = UsagePublishThrottle()

    assert news.should_publish(usage(500), {ONE}, nodes=3, now=0)
    assert not news.should_publish(usage(520), {ONE}, nodes=3, now=5)
    assert not news.should_publish(usage(500, 10_400), {ONE}, nodes=3, now=10)
    assert news.should_publish(usage(540), {ONE}, nodes=3, now=15)
    assert news.should_publish(NodeUsage(), {ONE}, nodes=3, now=20)


def test_usage_of_tasks_without_autoscaling_is_published_rarely() -> None:
    news = UsagePublishThrottle()
    assert news.should_publish(usage(500), set(), nodes=3, now=0)

    assert not news.should_publish(usage(900), set(), nodes=3, now=COARSE_S - 1)
    assert not news.should_publish(usage(600), set(), nodes=3, now=COARSE_S)
    assert news.should_publish(usage(900), set(), nodes=3, now=COARSE_S)


def test_metric_change_or_failure_is_published() -> None:
    news = UsagePublishThrottle()
    base = {"tasks": {ONE: (500, 10_000)}}

    assert news.should_publish(NodeUsage(**base, metrics={ONE: {"a": 100.0}}), {ONE}, nodes=3, now=0)
    assert not news.should_publish(NodeUsage(**base, metrics={ONE: {"a": 104.0}}), {ONE}, nodes=3, now=10)
    assert news.should_publish(NodeUsage(**base, metrics={ONE: {"a": 106.0}}), {ONE}, nodes=3, now=20)
    assert news.should_publish(NodeUsage(**base, problems={ONE: "no answer"}), {ONE}, nodes=3, now=30)


@given(
    nodes=st.integers(1, 200),
    changes=st.lists(st.tuples(st.floats(0.1, 30), st.integers(0, 64_000)), min_size=1, max_size=60),
)
def test_published_usage_stays_within_the_gossip_budget(nodes: int, changes: list[tuple[float, int]]) -> None:
    news, now, sent = UsagePublishThrottle(), 0.0, []
    for gap_s, cpu_milli in changes:
        now += gap_s
        found = usage(cpu_milli)
        if news.should_publish(found, {ONE}, nodes, now):
            digits = len(str(nodes))
            sent.append((len(encode(found)) + OVERHEAD_BYTES) * nodes * 4 * digits)

    assert sum(sent[:-1]) <= BUDGET_BYTES_S * (now + BURST_S)


def a_status(task: TaskId) -> TaskStatus:
    return TaskStatus(
        task=task, service=ServiceId("demo.web"), revision="r", phase=Phase.RUNNING, health=Health.HEALTHY
    )


async def test_sampling_publishes_the_usage_measured_by_the_runtime() -> None:
    runtime = FakeRuntime(node_id=NodeId("node-1"))
    now, published = [0.0], []
    spec = ContainerSpec(ONE, ServiceId("demo.web"), "one", TaskTemplate(image="web:1"))
    await runtime.start(await runtime.create(spec))
    loop = UsageLoop(
        runtime, lambda: {ONE: a_status(ONE)}, dict, lambda: 3, published.append, KnownTexts(), lambda: now[0]
    )

    for at in (0, 5):
        now[0] = at
        runtime.used[ONE] = ContainerUsage(cpu_s=at * 0.4, memory_bytes=3 * MIB)
        await loop.sample_and_publish({})
    runtime.unavailable = "the engine is away"
    await loop.sample_and_publish({})

    assert published == [NodeUsage(tasks={ONE: (400, 3072)})]


async def test_runtime_is_not_queried_without_tasks() -> None:
    runtime = FakeRuntime()

    await UsageLoop(runtime, dict, dict, lambda: 1, lambda _: None, KnownTexts(), lambda: 0.0).sample_and_publish({})

    assert runtime.calls == []
