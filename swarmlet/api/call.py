"""A request as its handler sees it: typed inputs, snapshots of the cluster, and commits that honour dry runs.

The object in a request's path can pass to another stack while the request waits. So the permission is checked again
against every state that a handler reads through `read_snapshot` or `catch_up`, or builds a transaction from.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, Generic, NoReturn

from aiohttp import web
from msgspec.structs import replace
from typing_extensions import TypeVar

from swarmlet.api.agent_context import AGENT, ClusterSnapshot
from swarmlet.api.authorization import catch_up_with_leader, check_path_owner, principal_of
from swarmlet.api.endpoint import DryRun, Endpoint
from swarmlet.api.queries import Consistency, LossQuery, ReadQuery
from swarmlet.api.schema import DRY_RUN_PREFIX, WriteReply
from swarmlet.api.schema.stacks import PlanView, RiskView, SentPathView
from swarmlet.api.transactions import BuildTransaction, commit_change, preview_change
from swarmlet.cluster.store import check_transaction
from swarmlet.model.access import Principal
from swarmlet.model.losses import Loss, check_losses
from swarmlet.model.references import deduplicate_templates
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningText

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

VIEW_LOCK = web.AppKey("one view at a time", asyncio.Lock)
Planner = Callable[["Call", Transaction, "ParsedStack | None", bool], Awaitable[PlanView]]
PLANNER = web.AppKey[Planner]("planner")
"""Simulates the effects of a transaction for dry runs. The deployments feature sets it."""
COMMIT_REASON = web.RequestKey("reason of the transaction", str)
REVEALS_CREDENTIALS = web.RequestKey("the response holds credentials", bool)
DESCRIBES_THIS_NODE = web.RequestKey("no other node can give this response", bool)
BodyT_co = TypeVar("BodyT_co", covariant=True, default=object)
QueryT_co = TypeVar("QueryT_co", covariant=True, default=object)
T = TypeVar("T")


class DryRunEnded(Exception):
    """Carries a dry run's plan out of its handler, so that the handler's code after the commit does not run."""

    def __init__(self, plan: PlanView) -> None:
        super().__init__(plan.summary)
        self.plan = plan


class EndpointMisuse(Exception):
    """A handler contradicts its endpoint's declaration. This is a programming error."""


class Call(Generic[BodyT_co, QueryT_co]):
    """One authorized request to an endpoint. Annotate it with the endpoint's body and query types."""

    def __init__(self, endpoint: Endpoint[Any, Any, Any], request: web.Request, content: bytes) -> None:
        self.endpoint = endpoint
        self.request = request
        self.content = content
        self.agent = request.app[AGENT]
        self.path: Mapping[str, str] = request.match_info
        self.is_dry_run = is_dry_run(request)
        # Like `body`, this is None if the endpoint declares no model for it.
        self.query: QueryT_co = endpoint.query and endpoint.query.parse(request.query)  # type: ignore[assignment]
        self.revision = self.agent.consensus.store.revision
        """The store revision that the request last read or created. It is sent in a response header."""
        self.committed = Transaction((), ())
        """The transaction that `commit` committed last."""
        self.losses: list[Loss] | None = None
        """What the request discards. None until the handler has called `declare_losses`."""

    @cached_property
    def body(self) -> BodyT_co:
        """The parsed JSON body. Raises `ValidationError`."""
        return self.endpoint.body and self.endpoint.body.model_validate_json(self.content or b"{}")  # type: ignore[return-value]

    @property
    def principal(self) -> Principal:
        """The authenticated caller."""
        return principal_of(self.request)

    @property
    def state(self) -> ClusterState:
        """This node's current replica of the cluster state, which changes at every `await`."""
        return self.agent.consensus.replica.state

    def now(self) -> float:
        """Return the Unix time on the cluster's clock. This host's own clock may be wrong."""
        return self.agent.clocks.now()

    async def read_snapshot(self, default: Consistency = "local") -> ClusterSnapshot:
        """Return a cluster snapshot that is as fresh as the query parameter `consistency` requires."""
        if (ReadQuery.parse(self.request.query).consistency or default) == "linearizable":
            await self.agent.consensus.read_barrier()
        else:
            await self.agent.consensus.catch_up_after_restart()
        self._recheck_access(self.state)
        return self.agent.take_snapshot()

    async def catch_up(self) -> None:
        """Try to catch up with the leader, since an object may just have been created through another node."""
        await catch_up_with_leader(self.agent)
        self._recheck_access(self.state)

    async def compute_in_thread(self, compute: Callable[[ClusterSnapshot], T]) -> tuple[ClusterSnapshot, T]:
        """Run a function on a copy of the cluster snapshot in a thread, and return the snapshot and the result.

        Cluster-wide views can take seconds of CPU, during which the agent must keep serving heartbeats. They run one
        at a time.
        """
        lock = self.request.app[VIEW_LOCK]
        await lock.acquire()
        try:
            snapshot = await self.read_snapshot()
            snapshot = replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing
            future = asyncio.get_running_loop().run_in_executor(None, compute, snapshot)
        except BaseException:
            lock.release()
            raise
        # A thread cannot be cancelled, so the next view waits for it even if this client has disconnected.
        future.add_done_callback(lambda _: lock.release())
        return snapshot, await asyncio.shield(future)

    def audit_read(self) -> None:
        """Record this read in the audit log, because its response holds credentials."""
        self.request[REVEALS_CREDENTIALS] = True

    def declare_losses(self, losses: Iterable[Loss], *, is_forced: bool = False) -> None:
        """State what the request discards, for its plan or its reply. A later call replaces the list.

        Call it in the `build` function of `commit`, after the other checks, so that the losses and the transaction
        come from the same state.

        Args:
            is_forced: Whether the body gives up only copies, as the query parameter `force` does.

        Raises:
            LossRefused: If the caller has not accepted the losses. A dry run is refused in the same way.
        """
        if not self.endpoint.destroys:
            raise EndpointMisuse(f"{self.endpoint.route} does not declare that it destroys")
        consent = LossQuery.parse(self.request.query)
        self.losses = list(losses)
        check_losses(self.losses, is_forced=is_forced or consent.force, confirmed=consent.confirmed)

    def get_declared_losses(self) -> list[Loss]:
        """Return the request's losses. Raises `EndpointMisuse` if a destructive handler has declared none."""
        if self.endpoint.destroys and self.losses is None:
            raise EndpointMisuse(f"{self.endpoint.route} has not declared its losses")
        return self.losses or []

    async def commit(self, build: BuildTransaction) -> WriteReply:
        """Commit the transaction that `build` derives from the state. A dry run ends here, with its plan."""

        def build_authorized(state: ClusterState) -> Transaction | Awaitable[Transaction]:
            self._recheck_access(state)
            return build(state)

        if self.is_dry_run:
            await self.end_with_plan(await preview_change(self.agent, build_authorized))  # always raises `DryRunEnded`

        def on_submit(transaction: Transaction) -> None:
            self.get_declared_losses()  # nothing is destroyed without that check
            note_for_audit(self.request, transaction)

        self.revision, self.committed = await commit_change(self.agent, build_authorized, on_submit)
        return WriteReply(revision=self.revision)

    async def commit_losing(self, loss: Loss, build: BuildTransaction) -> WriteReply:
        """Commit a change whose one loss does not depend on the state, and is no only copy."""
        self.declare_losses([loss])
        return await self.commit(build)

    async def commit_in_thread(self, build: Callable[[ClusterSnapshot], Transaction]) -> WriteReply:
        """Commit a transaction whose cost grows with a stack. `build` runs in a thread, on a copy of the snapshot."""
        return await self.commit(lambda _state: self.run_in_thread(build))

    async def run_in_thread(self, compute: Callable[[ClusterSnapshot], T]) -> T:
        """Run a function on a copy of the cluster snapshot in a thread, and return its result."""
        return (await self.compute_in_thread(compute))[1]

    async def end_with_plan(
        self,
        transaction: Transaction,
        parsed: "ParsedStack | None" = None,
        warnings: Iterable[WarningText] = (),
        sent_paths: Iterable[SentPathView] = (),
        *,
        risks: Iterable[RiskView] = (),
        saved_files: Iterable[str] = (),
        notes: Iterable[str] = (),
        reveals: bool = False,
    ) -> NoReturn:
        """End a dry run by raising `DryRunEnded` with the simulated effects of a transaction.

        Args:
            transaction: The change that would have been committed.
            parsed: The parsed Compose files, if the change is a deploy.
            warnings: Messages to add to the plan.
            sent_paths: The relative paths that the deploy sends, to list in the plan.
            risks: The risks of the deploy.
            saved_files: What the deploy says about files outside volumes.
            notes: What a promotion says about its release.
            reveals: Also show the changed values that came from variables or env files.
        """
        if self.endpoint.dry_run is not DryRun.PLAN:
            raise EndpointMisuse(f"the dry run of {self.endpoint.route} tried to commit")
        plan = await self.plan_change(transaction, parsed, reveals=reveals)
        plan.warnings += warnings
        plan.sent_paths += sent_paths
        plan.risks += risks
        plan.saved_files += saved_files
        plan.notes += notes
        raise DryRunEnded(plan)

    async def plan_change(
        self, transaction: Transaction, parsed: "ParsedStack | None" = None, *, reveals: bool = False
    ) -> PlanView:
        """Return the simulated effects of a transaction."""
        # Fail like a real commit would if the transaction exceeds the store's limits.
        check_transaction(await asyncio.to_thread(deduplicate_templates, transaction, self.state.copy()))
        plan = await self.request.app[PLANNER](self, transaction, parsed, reveals)
        # The plan must not reveal the tasks of stacks that the caller may not read.
        plan.other_stacks = [task for task in plan.other_stacks if self.principal.can_read(task.service)]
        return plan

    def end_dry_run(self, summary: str, *, changes: bool = True, warnings: Iterable[WarningText] = ()) -> NoReturn:
        """End the dry run of a change that is not a transaction, or that schedules no tasks."""
        plan = PlanView(
            stack="",
            revision=self.agent.consensus.store.revision,
            changes=changes,
            summary=summary,
            settled=True,
            services=[],
            tasks=[],
            other_stacks=[],
            images=[],
            warnings=list(warnings),
        )
        raise DryRunEnded(plan)

    def _recheck_access(self, state: ClusterState) -> None:
        """Record the revision that the request has seen, and check the caller's permission against that state.

        The object in the request's path may have moved to another stack since the request was authorized.
        """
        self.revision = state.revision
        if self.endpoint.access.permissions:
            check_path_owner(self.principal, self.endpoint.access, self.path, state)


def is_dry_run(request: web.Request) -> bool:
    """Return True if the request was routed to a dry-run path."""
    resource = request.match_info.route.resource
    return resource is not None and resource.canonical.startswith(DRY_RUN_PREFIX)


def note_for_audit(request: web.Request, transaction: Transaction) -> None:
    """Attach the transaction's reason to the request for the audit log."""
    request[COMMIT_REASON] = transaction.reason
