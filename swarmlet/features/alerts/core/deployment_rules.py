"""Alert rules for stacks that no longer deploy. A failed rollout has its own rule, in `service_rules`."""

from collections.abc import Iterator

from swarmlet.features.alerts.core.cluster_rules import MEDIUM_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.model.alerts import AlertRule
from swarmlet.model.deployments import DeploymentStatus, Origin
from swarmlet.model.git import GIT_SOURCES
from swarmlet.workloads.controllers.stacks.deployments import describe_trouble, find_troubled_deployment


def evaluate_deployment_rules(context: AlertContext) -> Iterator[AlertCondition]:
    """Evaluate the alert rules for all stacks' deployments and repositories. Clones cause no alerts."""
    state = context.state
    for stack in state.deployments:
        deployment = find_troubled_deployment(state, stack)
        if deployment is None or state.is_copy(stack):
            continue
        summary = describe_trouble(deployment)
        command = f"swarmlet history {stack} {deployment.number}"
        if deployment.status is DeploymentStatus.HELD:
            # The deployment waits for approval. A user who has started it may be approving it on a terminal right now.
            hold_s = MEDIUM_HOLD_S if deployment.origin.is_user else 0.0
            key = AlertKey(AlertRule.DEPLOYMENT_HELD, stack, str(deployment.number))
            yield AlertCondition(key, summary, command, hold_s, stack=stack)
        elif deployment.origin is Origin.GIT and not deployment.is_activated:
            # The deployment of a commit has failed before it was activated (its `position` is still 0), and nobody
            # watches such a deployment. The delay lets a transient failure be retried.
            key = AlertKey(AlertRule.DEPLOYMENT_FAILED, stack)
            yield AlertCondition(key, summary, command, MEDIUM_HOLD_S, stack=stack)
        elif (
            deployment.origin is Origin.UPDATE
            and deployment.is_activated
            and deployment.status is DeploymentStatus.FAILED
        ):
            # Nobody watches an automatic update, and its rollback has not brought the stack back.
            key = AlertKey(AlertRule.DEPLOYMENT_FAILED, stack)
            remedy = f"swarmlet restore {stack} --before {deployment.number}" if deployment.snapshots else command
            yield AlertCondition(key, summary, remedy, 0.0, stack=stack)

    for name, source in state.tables[GIT_SOURCES].objects.items():
        if source.value.problem and not source.value.paused:
            summary = f"{name} cannot deploy from its repository: {source.value.problem}"
            key = AlertKey(AlertRule.REPOSITORY_UNREADABLE, name)
            yield AlertCondition(key, summary, f"swarmlet git status {name}", MEDIUM_HOLD_S, stack=name)
