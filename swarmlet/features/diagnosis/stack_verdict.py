"""Diagnose a stack from within the agent, for features that report why their work has failed."""

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.diagnosis.endpoints import TargetQuery
from swarmlet.model.access import Principal


async def diagnose_stack(agent: AgentContext, principal: Principal, stack: str) -> str:
    """Return the most likely cause of a stack's failure, or "" if none is known. Only a voter can gather the facts."""
    # The rules take memory, so they are loaded on first use.
    from swarmlet.features.diagnosis.core.facts import DiagnosisScope
    from swarmlet.features.diagnosis.core.findings import find_root_causes
    from swarmlet.features.diagnosis.gathering.node_evidence import gather_diagnosis_facts

    snapshot = agent.take_snapshot()
    services = tuple(id_ for id_, stored in snapshot.state.services.items() if stored.value.stack == stack)
    scope = DiagnosisScope(services=services)
    facts = await gather_diagnosis_facts(agent, snapshot, scope, principal, TargetQuery().timeout)
    findings = await run_in_diagnostic_thread(find_root_causes, facts)
    return findings[0].verdict if findings and findings[0].cause != "unknown" else ""
