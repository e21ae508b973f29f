"""Plan deploys of ready specs with the real pure cores, without an agent, Compose files or encryption."""

from collections.abc import Collection

from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.core import Plan, PlanFacts, PlanRequest, decide, wants_snapshot
from swarmlet.features.deployments.plan.transactions import build_transaction
from swarmlet.model.deployments import Deployment
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import Release, build_preview, select_change

NO_FACTS = PlanFacts()


def make_plan(
    inputs: ReconcileInput,
    spec: StackSpec,
    deployment: Deployment,
    facts: PlanFacts = NO_FACTS,
    *,
    snapshot: bool | None = None,
    accepted_risks: Collection[str] = (),
    unhealthy: Collection[str] = (),
) -> Plan:
    """Select the changes of a deploy, and decide on them. Raises `AdmissionError`."""
    state = inputs.state
    takes_snapshot = wants_snapshot(state, deployment, snapshot)
    release = Release(deployment.author, takes_snapshot=takes_snapshot, unhealthy=unhealthy)
    change = select_change(state, spec, inputs.now, release=release)
    after = state.after(build_preview(state, change, inputs.now))
    request = PlanRequest(deployment, change, after, snapshot=snapshot, accepted_risks=accepted_risks)
    return decide(inputs, request, facts)


def pass_gate(plan: Plan) -> Transaction:
    """Return the transaction that activates, holds, queues or ends a plan's deployment. Raises `AdmissionError`."""
    deployment = plan.request.deployment
    stored = plan.before.state.deployments.get(deployment.stack, {}).get(deployment.number)
    return build_transaction(plan, gate.rule(plan, stored))
