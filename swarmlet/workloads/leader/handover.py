"""Transfers Raft leadership to another voter when an essential background job ("duty") of the leader keeps failing.

See `controllers.isolation` for the number of failures and the choice of the successor.
"""

import time
from functools import partial

import structlog
from msgspec.structs import replace

from swarmlet._util.backoff import Backoff
from swarmlet.cluster.duty import INTERRUPTED, LeaderDuty, Step, StepResult
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.ids import NodeId
from swarmlet.workloads.controllers.isolation import StepDownPolicy, next_voter_in_ring

RETRY = Backoff(initial_s=1.0, max_s=1.0)

log = structlog.get_logger()


def hand_over_after_failures(duty: LeaderDuty, consensus: Consensus) -> LeaderDuty:
    """Wrap a duty so that a failed step is retried promptly, and repeated failures transfer the leadership."""
    policy = StepDownPolicy()

    async def run_step(step: Step) -> StepResult:
        try:
            result = await step()
        except Exception as error:
            # An interruption, such as the loss of leadership, is not a failure of the duty.
            if not isinstance(error, INTERRUPTED) and policy.should_step_down_after_failure(time.monotonic()):
                successor = next_voter_in_ring(consensus.node_id, _find_active_voters(consensus))
                log.error("leadership_transfer_requested", successor=successor, duty=duty.name)
                consensus.transfer_leadership(successor)
            raise
        policy.record_success()
        return result

    # `begin` is called when this node becomes the leader, and returns the function that runs each step.
    return replace(duty, begin=lambda term: partial(run_step, duty.begin(term)), retry=RETRY)


def _find_active_voters(consensus: Consensus) -> frozenset[NodeId]:
    """Return the other voters that have recently answered this leader."""
    followers = consensus.raft.replication_progress()
    active_followers = {node for node, progress in followers.items() if progress.recently_active}
    return (consensus.raft.membership.voters & active_followers) - {consensus.node_id}
