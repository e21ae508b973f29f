"""How an agent gathers the facts for a diagnosis."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.schema import RaftRole
from swarmlet.api.service_views import service_views
from swarmlet.features.diagnosis.core.facts import DiagnosisScope
from swarmlet.features.diagnosis.core.findings import find_root_causes
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.diagnosis.gathering import node_evidence
from swarmlet.features.diagnosis.routes.diagnose import _scope
from swarmlet.features.stacks.routes.tasks import task_view
from swarmlet.model.access import AccessGrant, Principal, withhold_no_stack
from swarmlet.model.evidence import EvidenceQuery, NodeEvidence
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.ids import Address, NodeId, TaskId
from swarmlet.model.objects import DesiredTaskState, Node, Service, Task
from swarmlet.model.observed import Liveness, NodeProblems, ObservedNode, ObservedState, TaskStatus
from swarmlet.model.policy import CLUSTER_SCOPE, SecurityPolicy
from swarmlet.model.revisions import Revision
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from tests.api.api_builders import a_single_node_agent, with_service

WEB = DiagnosisScope(services=("shop.web",))
VIEWER = Principal("ada", (AccessGrant(role="viewer", stacks=("shop",)),), find_withheld=withhold_no_stack)
PROBES = [{"at": 8, "verdict": "failed", "output": "hunter2"}]
PROBLEMS = NodeProblems(messages=("bank.web lacks a secret",))
DEATH = {"probes": PROBES, "at": 9, "end": {"by": "out_of_memory"}, "command": ["serve", "--password=hunter2"]}


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[AgentContext]:
    async with a_single_node_agent(tmp_path) as agent:
        yield with_service(agent, CrashReportService, query_node=evidence)


async def evidence(node: NodeId, query: EvidenceQuery) -> NodeEvidence:
    if node == "silent":
        await asyncio.Event().wait()
    tasks = [{"task": task, "service": "shop.web", "crashes": [DEATH]} for task in query.tasks]
    return NodeEvidence(at=9000 if node == "ahead" else 10, tasks=tasks)


def a_moment(*nodes: str) -> ClusterSnapshot:
    """Build a snapshot of two stacks in one network. Revision 2 of shop.web crashes on every node."""
    template = TaskTemplate(image="web:2", environment={"MOTTO": "hunter2"}, command=("serve", "--password=hunter2"))
    old, new = (
        ServiceSpec(name="web", template=other_template, networks={"n": ()})
        for other_template in ({"image": "web:1"}, template)
    )
    of = {"service": "shop.web", "revision": "r2"}
    stored = [
        *(Service(id=f"{stack}.web", stack=stack, spec=new, revision="r2") for stack in ("shop", "bank")),
        Revision(service="shop.web", number=1, revision="r1", spec=old, started_at=0, outcome="healthy"),
        Revision(number=2, spec=new, started_at=5, **of),
        *(Node(id=node, name=node, status="up", status_since=0) for node in nodes),
        *(Task(id=node, slot=1, node=node, template=template, created_at=5, **of) for node in nodes),
    ]
    reported = {"phase": "backoff", "last_crash": {"at": 9, "by": "out_of_memory", "verdict": "it \x1b[2Jleaks"}, **of}
    seen = {
        node: ObservedNode(
            node,
            node,
            Address("::1", 1),
            Liveness.ALIVE,
            tasks={node: TaskStatus(task=node, **reported)},
            node_problems=PROBLEMS,
        )
        for node in nodes
    }
    state = ClusterState.from_entries(((other_stored.key, encode(other_stored), 1) for other_stored in stored), 1)
    return ClusterSnapshot(state, ObservedState(seen), dict.fromkeys(nodes, RaftRole.VOTER), None, 10)


def test_task_can_be_selected_by_its_listed_name() -> None:
    assert _scope(a_moment("one"), VIEWER, "shop.web.1") == DiagnosisScope(services=("shop.web",), tasks=("one",))


async def test_unresponsive_node_is_reported_and_the_cause_is_still_found(server: AgentContext) -> None:
    facts = await node_evidence.gather_diagnosis_facts(server, a_moment("one", "silent"), WEB, VIEWER, 0.05)

    assert facts.missing == ("silent did not respond within 0.05 s",)
    assert [cause.cause for cause in find_root_causes(facts)] == ["out-of-memory"]


async def test_facts_omit_values_arguments_and_other_stacks(server: AgentContext) -> None:
    facts = await node_evidence.gather_diagnosis_facts(server, a_moment("one"), WEB, VIEWER)

    changes = facts.services["shop.web"].revisions[0].changes
    assert changes == ("image web:1 -> web:2", "command added", "environment.MOTTO added")
    assert "hunter2" not in facts.model_dump_json()
    assert "bank" not in facts.model_dump_json()


async def evidence_after(agent: AgentContext, *stored: StoredModel) -> str:
    moment = a_moment("one")
    for other_stored in stored:
        moment.state.put(other_stored.key, encode(other_stored), 2)
    facts = await node_evidence.gather_diagnosis_facts(agent, moment, WEB, VIEWER)
    assert "bank" not in facts.model_dump_json()
    return "\n".join(find_root_causes(facts)[0].evidence)


def a_revision(number: int, template: object = None, **fields: object) -> Revision:
    spec = ServiceSpec(name="web", template=template or {"image": "web:1"})
    return Revision(service="shop.web", number=number, revision=f"r{number}", spec=spec, started_at=0, **fields)


async def test_every_kind_of_change_is_reported_even_with_many_variables(server: AgentContext) -> None:
    then = {"policy": {"level": "baseline", "exceptions": "host-paths"}, "nodes": ["two"]}
    template = {
        "image": "web:1",
        "command": ["serve"],
        "environment": {f"V{n}": "x" for n in range(20)},
        "limits": {"cpus": 0.5},
        "mounts": [{"kind": "volume", "target": "/data"}],
    }

    reported = await evidence_after(
        server,
        a_revision(1, outcome="healthy", image_digests={"amd64": "sha256:a"}, baseline=then),
        a_revision(2, template, image_digests={"amd64": "sha256:b"}),
        SecurityPolicy(scope=CLUSTER_SCOPE, level="restricted"),
        SecurityPolicy(scope="shop", exceptions=[{"rule": "host-paths", "owner": "ada", "expires_at": 9}]),
    )

    for change in ("sha256:a -> sha256:b", "command added", "V0 added", "cpus 0.0 -> 0.5", "/data added", "12 more"):
        assert change in reported
    assert "since revision 1 became healthy: exceptions host-paths -> none; level baseline -> restricted" in reported
    assert "revision 1 became healthy on two, not on one" in reported


async def test_policies_of_other_stacks_and_services_are_not_reported_as_changes(server: AgentContext) -> None:
    reported = await evidence_after(
        server,
        a_revision(1, outcome="healthy", baseline={"policy": {"level": "baseline"}}),
        SecurityPolicy(scope=CLUSTER_SCOPE, level="baseline"),
        SecurityPolicy(scope="bank", level="restricted"),
        SecurityPolicy(
            scope="shop", exceptions=[{"rule": "limits", "service": "db", "owner": "ada", "expires_at": 99}]
        ),
    )

    assert "policy" not in reported


async def test_no_change_of_policy_is_claimed_without_a_baseline(server: AgentContext) -> None:
    assert "policy" not in await evidence_after(server, SecurityPolicy(scope="shop", level="restricted"))


async def test_clock_skew_is_measured_against_the_majority_of_voters(server: AgentContext) -> None:
    facts = await node_evidence.gather_diagnosis_facts(server, a_moment("one", "two", "ahead"), WEB, VIEWER)

    assert [name for name, host in facts.hosts.items() if abs(host.clock_ahead_s) > 1000] == ["ahead"]


def test_a_task_shows_the_verdict_that_it_gossips() -> None:
    snapshot = a_moment("one")

    assert [task_view(snapshot, task.value).verdict for task in snapshot.state.tasks.values()] == ["it leaks"]


async def test_a_service_shows_the_verdict_that_its_tasks_gossip() -> None:
    assert [view.verdict for view in await service_views(a_moment("one"))] == ["", "it leaks"]


@pytest.mark.parametrize("has_successor", [False, True])
async def test_a_removed_node_is_not_called_down(server: AgentContext, has_successor: bool) -> None:
    moment = a_moment("one", "old")
    replaced = moment.state.tasks[TaskId("old")].value.model_copy(update={"desired": DesiredTaskState.STOP})
    moment.state.put(replaced.key, encode(replaced), 2)
    moment.state.delete(moment.state.nodes[NodeId("old")].value.key, 3)
    lost = ObservedNode(NodeId("old"), "one" if has_successor else "old", Address("::1", 1), Liveness.DEAD)
    moment = replace(moment, observed=ObservedState({**moment.observed.nodes, NodeId("old"): lost}))

    facts = await node_evidence.gather_diagnosis_facts(server, moment, WEB, VIEWER)

    assert facts.missing == ()
    assert [finding.cause for finding in find_root_causes(facts)] == ["out-of-memory"]


def with_healthy_replicas(count: int) -> ClusterSnapshot:
    moment = a_moment("one")
    task = moment.state.tasks[TaskId("one")].value
    statuses = {}
    for slot, id_ in enumerate(["one", *(f"t{number}" for number in range(1, count))], 1):
        replica = task.model_copy(update={"id": id_, "slot": slot})
        moment.state.put(replica.key, encode(replica), 2)
        statuses[id_] = TaskStatus(task=id_, service="shop.web", revision="r2", phase="running", health="healthy")
    return replace(moment, observed=ObservedState({"one": replace(moment.observed.nodes["one"], tasks=statuses)}))


async def test_a_sample_of_many_healthy_replicas_is_a_complete_diagnosis(server: AgentContext) -> None:
    moment = with_healthy_replicas(node_evidence.EXAMINED_OF_A_SERVICE_MAX + 1)

    facts = await node_evidence.gather_diagnosis_facts(server, moment, WEB, VIEWER)

    assert not [gap for gap in facts.missing if "examined" in gap]


async def test_failing_replicas_beyond_the_sample_make_a_diagnosis_incomplete(server: AgentContext) -> None:
    moment = a_moment(*(f"node{number}" for number in range(node_evidence.EXAMINED_OF_A_SERVICE_MAX + 1)))

    facts = await node_evidence.gather_diagnosis_facts(server, moment, WEB, VIEWER)

    assert "6 tasks were examined, the others judged by their status: specify a task" in facts.missing
