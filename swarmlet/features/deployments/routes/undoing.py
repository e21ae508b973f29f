"""Commit a rollback or a restore, or answer its dry run, with the same reply."""

from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.transactions import preview_change
from swarmlet.features.deployments.endpoints import UndoReply
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

NOTHING = Transaction((), ())
ReplyT = TypeVar("ReplyT", bound=UndoReply)


class Decision(NamedTuple, Generic[ReplyT]):
    """What a request does in one state of the cluster."""

    reply: ReplyT
    transaction: Transaction
    effects: Transaction | None = None
    """The changes that a dry run shows as its plan, including those that the leader makes later."""


async def carry_out(call: Call, decide: Callable[[ClusterSnapshot], Decision[ReplyT]]) -> ReplyT:
    """Commit a request's transaction unless it is a dry run, and return its reply. `decide` runs in a thread.

    It runs again after a conflict, so the loser of two concurrent requests finds the winner's deployment, as a repeat.
    """
    decisions = list[Decision[ReplyT]]()

    async def build(_state: ClusterState) -> Transaction:
        decisions.append(await call.run_in_thread(decide))
        return decisions[-1].transaction

    await call.catch_up()
    if call.is_dry_run:
        await preview_change(call.agent, build)
    else:
        await call.commit(build)
    reply, _, effects = decisions[-1]
    plan = await call.plan_change(effects) if call.is_dry_run and effects else None
    return reply.model_copy(update={"revision": call.revision, "plan": plan})
