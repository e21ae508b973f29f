"""The diagnosis of a service in one line, for alerts."""

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import AgentContext
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.ids import ServiceId


async def summarize_diagnosis(agent: AgentContext, service: ServiceId) -> str:
    """Return a one-line diagnosis of a service, or an empty string if no cause is found.

    It quotes no logs and examines no other stack.
    """
    from swarmlet.features.diagnosis.core.facts import DiagnosisScope
    from swarmlet.features.diagnosis.core.findings import find_root_causes
    from swarmlet.features.diagnosis.gathering.node_evidence import gather_diagnosis_facts

    grant = AccessGrant(role=AccessRole.VIEWER, stacks=(service.partition(".")[0],))
    # An unsanitized clone is diagnosed too. The alerts API checks each reader's own access.
    viewer = Principal("diagnosis", (grant,), find_withheld=withhold_no_stack)
    facts = await gather_diagnosis_facts(agent, agent.take_snapshot(), DiagnosisScope(services=(service,)), viewer)
    findings = await run_in_diagnostic_thread(find_root_causes, facts)
    for finding in findings:
        if finding.cause != "unknown":
            return finding.summary
    return ""
