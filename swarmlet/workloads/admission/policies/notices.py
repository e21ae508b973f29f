"""What people are told of policies without being refused: where they don't hold, and what is about to end."""

from collections.abc import Iterator
from datetime import UTC, datetime

from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.policies.enforcement import stored_policy
from swarmlet.workloads.admission.refusals import named

WARNED_BEFORE_S = 7 * 24 * 3600


def gaps(observed: ObservedState) -> Iterator[str]:
    if bare := sorted(each.name for each in observed.nodes.values() if each.facts and each.facts.runtime == "process"):
        yield f"no level confines tasks on {named(bare)}: they are plain processes there"


def ending_exceptions(state: ClusterState, stack: str, now: float) -> Iterator[str]:
    for each in stored_policy(state, stack).exceptions:
        if each.ends_at < now + WARNED_BEFORE_S:
            target = f"{stack}.{each.service}" if each.service else stack
            when = f"{'ends' if now < each.ends_at else 'ended'} {datetime.fromtimestamp(each.ends_at, UTC):%F %R} UTC"
            yield (
                f"{target}: the exception of {each.owner} from the policy rule {each.rule} {when}: "
                f"renew it, or 'swarmlet policy revoke {target} {each.rule}'"
            )
