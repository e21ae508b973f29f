"""Alert rules for stacks that no longer deploy or update, and for their requests. Rollouts are in `service_rules`."""

from collections.abc import Iterator

from swarmlet.features.alerts.core.cluster_rules import MEDIUM_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.deployments.probation.requests import describe_episode
from swarmlet.model.alerts import AlertRule
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import service_id
from swarmlet.model.probation import REQUEST_RECORDS
from swarmlet.model.quantities import format_duration
from swarmlet.model.updates import STACK_UPDATES
from swarmlet.workloads.controllers.stacks.deployments import (
    describe_regression,
    describe_trouble,
    find_troubled_deployment,
    is_stranded_update,
)

REMINDER_S = 7 * 86_400.0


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
            yield AlertCondition(key, summary, command, MEDIUM_HOLD_S, stack=stack, is_deploy_result=True)
        elif is_stranded_update(deployment):
            # Nobody watches an automatic update, and its rollback has not brought the stack back.
            key = AlertKey(AlertRule.DEPLOYMENT_FAILED, stack)
            remedy = f"swarmlet restore {stack} --before {deployment.number}" if deployment.snapshots else command
            yield AlertCondition(key, summary, remedy, 0.0, is_critical=True, stack=stack)

    for name, source in state.tables[GIT_SOURCES].objects.items():
        if source.value.problem and not source.value.paused:
            summary = f"{name} cannot deploy from its repository: {source.value.problem}"
            key = AlertKey(AlertRule.REPOSITORY_UNREADABLE, name)
            yield AlertCondition(key, summary, f"swarmlet git status {name}", MEDIUM_HOLD_S, stack=name)


def evaluate_regressions(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each current deployment that has regressed, and that the cluster does not undo."""
    for stack in context.state.stacks:
        current = context.state.current_deployment(stack)
        if current is None or (regression := current.value.regression) is None or not regression.command:
            continue
        summary = describe_regression(current.value)
        key = _key_regression(current.value)
        yield AlertCondition(
            key, summary, regression.command, is_critical=True, stack=stack, verdict=regression.log_line
        )


def evaluate_request_errors(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each stack whose requests keep failing at the ingress, whatever the cause."""
    for stored in context.state.tables[REQUEST_RECORDS].objects.values():
        stack = stored.value.stack
        episode = stored.value.alert
        current = context.state.current_deployment(stack)
        if episode is None or current is None:
            continue
        service = service_id(stack, episode.service)
        rules = (AlertRule.SERVICE_DEGRADED, AlertRule.CRASH_LOOP)
        causes = (_key_regression(current.value), *(AlertKey(rule, service) for rule in rules))
        key = AlertKey(AlertRule.INGRESS_ERRORS, service)
        summary = f"{stack}.{describe_episode(episode)}"
        command = f"swarmlet diagnose {service}"
        yield AlertCondition(
            key, summary, command, is_critical=not episode.good_count, stack=stack, explained_by=causes
        )


def evaluate_update_reminders(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each stack that lacks an automatic update. It is a new incident every week."""
    for stored in context.state.tables[STACK_UPDATES].objects.values():
        stack = stored.value.stack
        behind_s = context.now - stored.value.behind_since
        if stored.value.behind_since and (week_count := int(behind_s // REMINDER_S)) > 0:
            summary = f"{stack} has lacked an update for {format_duration(week_count * REMINDER_S)}."
            key = AlertKey(AlertRule.UPDATES_BEHIND, stack, str(week_count))
            yield AlertCondition(key, f"{summary} It may lack security fixes.", f"swarmlet update {stack}", stack=stack)


def _key_regression(deployment: Deployment) -> AlertKey:
    return AlertKey(AlertRule.DEPLOYMENT_REGRESSED, deployment.stack, str(deployment.number))
