"""Gather the facts for a plan's decision. After its changes are selected, this is all the I/O that it needs."""

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.deployments.plan.backup_methods import require_possible_dumps
from swarmlet.features.deployments.plan.conversions import plan_conversions
from swarmlet.features.deployments.plan.core import (
    ConversionPlan,
    PlanFacts,
    PlanRequest,
    ReplacedFiles,
    list_volumes_to_measure,
    needs_data_measurements,
)
from swarmlet.features.deployments.plan.deploy_thread import run_in_deploy_thread
from swarmlet.features.deployments.plan.findings import collect_findings
from swarmlet.features.deployments.plan.replaced_files import measure_replaced_files
from swarmlet.features.deployments.plan.requests import ParsedRequest
from swarmlet.features.volumes.snapshots.estimates import estimate_snapshot
from swarmlet.workloads.controllers.outcome import ReconcileInput


async def gather_facts(
    agent: AgentContext,
    inputs: ReconcileInput,
    parsed: ParsedRequest,
    request: PlanRequest,
    *,
    is_dry_run: bool,
    judges_snapshot: bool,
) -> PlanFacts:
    """Examine a deploy, and measure what it touches. Raises `AdmissionError` for an impossible dump or conversion."""
    state = inputs.state
    stack = request.change.stack
    await run_in_deploy_thread(require_possible_dumps, request.after, agent.vault, request.deployment)
    findings = await run_in_deploy_thread(collect_findings, inputs, agent.vault, parsed, request)

    volumes = list_volumes_to_measure(state, request)
    estimates = await estimate_snapshot(agent, volumes) if judges_snapshot else []
    conversions = ConversionPlan()
    if needs_data_measurements(state, request):
        conversions = await plan_conversions(agent, state, request.after, stack)

    # A client that must upload files sends its request again, and the containers are measured then.
    replaced_files = ReplacedFiles()
    if is_dry_run or not request.mounted_files.missing:
        replaced_files = await measure_replaced_files(agent, state, request.after, stack)
    return PlanFacts(findings, estimates, conversions, replaced_files)
