"""Policy warnings that reject nothing: nodes without enforcement and expiring exceptions."""

from collections.abc import Iterator

from swarmlet.model.observed import ObservedState
from swarmlet.model.quantities import format_name_list, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission.policies.enforcement import stored_policy

EXPIRY_WARNING_PERIOD_S = 7 * 24 * 3600


def unconfined_node_warnings(observed: ObservedState) -> Iterator[str]:
    """Yield a warning if nodes run tasks as plain processes, which no security level confines."""
    names = []
    for node in observed.nodes.values():
        if node.facts and node.facts.runtime == "process":
            names.append(node.name)
    if names:
        yield f"no security level is enforced on {format_name_list(sorted(names))}: tasks run there as plain processes"


def expiring_exception_warnings(state: ClusterState, stack: str, now: float) -> Iterator[WarningText]:
    """Yield a warning for each of the stack's policy exceptions that has expired or does so within a week."""
    for exception in stored_policy(state, stack).exceptions:
        if exception.ends_at < now + EXPIRY_WARNING_PERIOD_S:
            target = f"{stack}.{exception.service}" if exception.service else stack
            when = f"{'ends' if now < exception.ends_at else 'ended'} {format_time(exception.ends_at)}"
            yield (
                WarningKind.EXPIRING_EXCEPTION.describe(
                    f"{target}: the exception of {exception.owner} from the policy rule {exception.rule} {when}: "
                    f"renew it, or 'swarmlet policy revoke {target} {exception.rule}'"
                )
            )
