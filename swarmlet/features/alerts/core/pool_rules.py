"""Alert rules for node pools. The leader's autoscaler finds the problems.

There is one alert per pool, kind of problem and machine.
"""

from collections import defaultdict
from collections.abc import Iterator

from swarmlet.features.alerts.core.cluster_rules import LONG_HOLD_S, SHORT_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.model.alerts import AlertRule

RULES = {
    "provider-failing": (AlertRule.POOL_PROVIDER_FAILING, SHORT_HOLD_S),
    "deletion-failing": (AlertRule.POOL_PROVIDER_FAILING, SHORT_HOLD_S),
    "purchase-failed": (AlertRule.POOL_PURCHASE_FAILED, SHORT_HOLD_S),
    "demand-unmet": (AlertRule.POOL_DEMAND_UNMET, LONG_HOLD_S),
    "removal-blocked": (AlertRule.POOL_REMOVAL_BLOCKED, LONG_HOLD_S),
    "unknown-server": (AlertRule.POOL_UNKNOWN_SERVER, LONG_HOLD_S),
}
"""The rule and hold time by problem. Unreachable nodes are left to `node-lost`."""


def evaluate_pool_rules(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each kind of problem of each node pool and machine."""
    leader = context.observed.nodes.get(context.local_node)  # these rules run only on the leader
    messages = defaultdict[tuple[str, str, str], list[str]](list)
    for decision in leader.pool_decisions if leader else ():
        if decision.problem in RULES:
            messages[decision.pool, decision.problem, decision.machine].append(decision.message)

    for (pool, problem, machine), texts in messages.items():
        rule, hold_s = RULES[problem]
        key = AlertKey(rule, pool, f"{problem}/{machine}")
        summary = f"node pool {pool}: {'; '.join(texts)}"
        yield AlertCondition(key, summary, f"swarmlet machine pool inspect {pool}", hold_s)
