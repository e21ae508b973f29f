"""Transfers leadership when a duty that the cluster cannot do without keeps failing (see `controllers.isolation`)."""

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
    """Return a duty that is retried promptly, and that asks the next voter to lead after repeated failures."""
    policy = StepDownPolicy()

    async def watch(step: Step) -> StepResult:
        try:
            result = await step()
        except Exception as error:
            if not isinstance(error, INTERRUPTED) and policy.should_step_down_after_failure(time.monotonic()):
                successor = next_voter_in_ring(consensus.node_id, _find_active_voters(consensus))
                log.error("leadership_transfer_requested", successor=successor, duty=duty.name)
                consensus.transfer_leadership(successor)
            raise
        policy.record_success()
        return result

    return replace(duty, begin=lambda term: partial(watch, duty.begin(term)), retry=RETRY)


def _find_active_voters(consensus: Consensus) -> frozenset[NodeId]:
    """Return the other voters that have recently answered this leader."""
    followers = consensus.raft.replication_progress()
    active_followers = {node for node, progress in followers.items() if progress.recently_active}
    return (consensus.raft.membership.voters & active_followers) - {consensus.node_id}
