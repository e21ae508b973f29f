"""Alert rules for node pools. The leader's autoscaler finds the problems; there is one alert per pool and kind."""

from collections.abc import Iterable

from swarmlet.features.alerts.core.cluster_rules import LONG_HOLD_S, SHORT_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.model.alerts import AlertRule

RULES = {
    "provider-failing": (AlertRule.POOL_PROVIDER_FAILING, SHORT_HOLD_S),
    "purchase-failed": (AlertRule.POOL_PURCHASE_FAILED, SHORT_HOLD_S),
    "demand-unmet": (AlertRule.POOL_DEMAND_UNMET, LONG_HOLD_S),
    "removal-blocked": (AlertRule.POOL_REMOVAL_BLOCKED, LONG_HOLD_S),
    "unknown-server": (AlertRule.POOL_UNKNOWN_SERVER, LONG_HOLD_S),
}
"""The rule and hold time by problem. Unreachable nodes are left to `node-lost`."""


def evaluate_pool_rules(context: AlertContext) -> Iterable[AlertCondition]:
    """Return a condition for each kind of problem of each node pool."""
    leader = context.observed.nodes.get(context.local_node)  # these rules run only on the leader
    conditions = dict[AlertKey, AlertCondition]()
    for decision in leader.pool_decisions if leader else ():
        if decision.problem in RULES:
            rule, hold_s = RULES[decision.problem]
            key = AlertKey(rule, decision.pool)
            summary = f"node pool {decision.pool}: {decision.message}"
            conditions.setdefault(
                key, AlertCondition(key, summary, f"swarmlet machine pool explain {decision.pool}", hold_s)
            )
    return conditions.values()
