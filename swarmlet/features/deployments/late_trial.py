"""The trial of an update that was activated without one. It runs during the probation, on the data of the snapshot."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.clones.requests import EarlierData
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.earlier_data import describe_earlier_data
from swarmlet.features.deployments.temporary_clone import TemporaryClone
from swarmlet.features.deployments.trial import DATA_KINDS, Trial, TrialResult, summarize_findings
from swarmlet.features.deployments.undo import restores
from swarmlet.features.deployments.undo.timeline import Selector, choose_restore_point
from swarmlet.model.access import AccessGrant, AccessRole, Permission, Principal, withhold_no_stack
from swarmlet.model.deployments import Deployment
from swarmlet.model.probation import Regression, Symptom
from swarmlet.model.rehearsals import FindingKind
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.encryption.templates import ensure_state_key
from swarmlet.workloads.memory.recall import build_regression_memory

DURATION_S = 3600.0
AUTHOR = "probation"


async def try_on_probation(background: Background, network: PeerNetwork) -> None:
    """Run the trial of a stack's current deployment, and record a regression if it shows harm."""
    agent = background.agent
    deployment = background.deployment
    grant = AccessGrant(role=AccessRole.DEPLOYER, stacks=(deployment.stack,), permissions=(Permission.EXEC,))
    principal = Principal(AUTHOR, (grant,), find_withheld=withhold_no_stack)
    key = await ensure_state_key(agent.consensus, agent.vault)

    def describe_data(snapshot: ClusterSnapshot, clone: TemporaryClone) -> EarlierData:
        inputs = snapshot.reconcile_input
        point = choose_restore_point(inputs, deployment.stack, Selector(id=f"before-{deployment.number}"))
        first = create_deployment(inputs.state, clone.name, AUTHOR, inputs.now)
        return describe_earlier_data(inputs, point, restores.require_deployment_of(point).services, first)

    async def deploy(clone: TemporaryClone) -> str:
        return await clone.deploy_running_release()

    # The clones have no network, and none of the variables that the files give to a rehearsal.
    trial = Trial(background, network, key, principal, overrides={})
    report = deployment.binding_report
    known_kinds = {finding.kind for finding in report.findings} if report else set[FindingKind]()
    result = await trial.run(deploy, agent.clocks.now() + DURATION_S, known_kinds, describe_data)

    lines = [f"trial: {finding.subject} {finding.change}" for finding in result.findings]
    lines += [f"trial: checked {text}" for text in result.checked]
    await background.log(LineKind.PROGRESS, *lines)

    def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
        end = build_trial_end(stored, result, agent.clocks.now())
        return end.merge(build_regression_memory(state, agent.vault, stored.value)) if result.findings else end

    await background.commit(build)


def build_trial_end(stored: Versioned[Deployment], result: TrialResult, now: float) -> Transaction:
    """Return the transaction that ends the trial of a deployment on probation."""
    deployment = stored.value
    assert deployment.probation is not None
    regression = deployment.regression
    if result.findings and regression is None:
        has_damaged_data = any(finding.kind in DATA_KINDS for finding in result.findings)
        symptom = Symptom.LATE_DAMAGE if has_damaged_data else Symptom.FAILED_TRIAL
        regression = Regression(symptom=symptom, at=now, summary=summarize_findings(result.findings)[:REASON_CHARS_MAX])
    probation = deployment.probation.model_copy(update={"needs_trial": False, "regression": regression})
    return stored.build_update(
        f"deployment {deployment.number} of {deployment.stack}: end of trial", probation=probation
    )
