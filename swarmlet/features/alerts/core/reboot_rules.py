"""Alert rules for rolling reboots: a planned absence pages nobody, and a failed reboot does."""

from collections.abc import Iterable, Iterator
from math import inf

from msgspec.structs import replace

from swarmlet.features.alerts.core.cluster_rules import CLUSTER, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.model.alerts import AlertRule
from swarmlet.model.ids import stack_of
from swarmlet.model.reboots import Reboot


def check_reboot(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition while the latest rolling reboot has failed and is not dismissed."""
    stored = context.state.reboot
    if stored is not None and stored.value.problem:
        key = AlertKey(AlertRule.REBOOT_FAILED, CLUSTER, stored.value.id)
        yield AlertCondition(key, stored.value.problem, "swarmlet status")


def hold_expected_conditions(context: AlertContext, conditions: Iterable[AlertCondition]) -> list[AlertCondition]:
    """Return the conditions, but keep those that a planned reboot causes from opening an incident.

    Dropping them instead would resolve an incident that was open before. The reboot's time limits end the hold.
    """
    stored = context.state.reboot
    if stored is None or not stored.value.step.excuses_absence:
        return list(conditions)
    result = []
    for condition in conditions:
        is_expected = _is_expected(context, stored.value, condition)
        result.append(replace(condition, hold_s=inf) if is_expected else condition)
    return result


def _is_expected(context: AlertContext, reboot: Reboot, condition: AlertCondition) -> bool:
    """Return whether a condition follows from the absence of the node that is being rebooted."""
    node = reboot.node
    assert node is not None
    down_stacks = {stack_of(service) for service in reboot.downtime}
    match condition.key.rule:
        case AlertRule.NODE_LOST:
            return condition.key.subject == context.node_name(node)
        case AlertRule.QUORUM_AT_RISK:
            return context.failing_voters() == [node]
        case AlertRule.QUORUM_LOST:
            # Only a leader enforces the time limit, and there is none.
            is_in_time = context.now - reboot.step_started_at < reboot.health_timeout_s
            return reboot.accepts_quorum_loss and is_in_time
        case AlertRule.SERVICE_DEGRADED | AlertRule.CRASH_LOOP if condition.stack in down_stacks:
            return True  # an application fails with its database, whether or not it declares the dependency
        case AlertRule.SERVICE_DEGRADED | AlertRule.VOLUME_UNDER_REPLICATED | AlertRule.IMAGE_UNDER_REPLICATED:
            return not condition.is_critical
        case AlertRule.VOLUME_UNAVAILABLE:
            volume = context.state.volumes.get(condition.key.subject)
            return volume is not None and volume.value.node == node
        case _:
            return False
