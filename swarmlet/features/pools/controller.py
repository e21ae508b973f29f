"""The leader's duty for node pools: run the autoscaler's core, commit its decisions and call the providers.

It follows the steps in the docstring of `swarmlet.features.pools.core`.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import accumulate
from math import inf
from random import SystemRandom

import structlog

from swarmlet.cluster.duty import INTERRUPTED, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions, create_join_token
from swarmlet.cluster.pki.roots import CaOperationRefused
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.bootstrap.releases import get_releases
from swarmlet.features.machines.bootstrap.script import render_setup_script, render_user_data
from swarmlet.features.machines.providers.interface import (
    CREATE_TIMEOUT_MAX_S,
    Provider,
    ProviderFailed,
    ProviderRefused,
    Server,
    ServerRequest,
)
from swarmlet.features.pools.calls import call_provider, decrypt_credentials
from swarmlet.features.pools.core import (
    CREATE_START_S,
    Autoscaler,
    Decision,
    DeleteServer,
    ListServers,
    ProblemKind,
    Purchase,
)
from swarmlet.model.frozen import encode
from swarmlet.model.identity import NodeRole
from swarmlet.model.machines import NodePool
from swarmlet.model.observed import POOL_DECISIONS_KEY, PoolDecision, PoolDecisions
from swarmlet.workloads.controllers.outcome import ReconcileInput

PAUSE_S = 0.5
"""The shortest delay before a pass that one of the autoscaler's timers requests."""
CALL_TIMEOUT_S = CREATE_START_S + CREATE_TIMEOUT_MAX_S + 10.0
"""The last-resort limit for a provider call. Providers normally enforce their own, shorter deadlines."""
REPORT_BYTES_MAX = 48 << 10
"""The most bytes of decisions to publish, which is below the size limit of a gossip record."""
Call = ListServers | DeleteServer | Purchase
Result = Sequence[Server] | Server | Exception | None

log = structlog.get_logger()


class PoolController:
    """The autoscaler of one leader during one term."""

    def __init__(
        self, term: Term, consensus: Consensus, membership: Memberlist, vault: Vault, counters: Counter[str]
    ) -> None:
        self._term = term
        self._consensus = consensus
        self._membership = membership
        self._vault = vault
        self._core = Autoscaler(term.state.server_tag, SystemRandom())
        self._counters = counters
        self._results: list[tuple[Call, Result, float]] = []
        """Finished provider calls with their results and end times, which the next pass hands to the core."""
        self._published: Sequence[Decision] = ()
        # Withdraw the published decisions when this node stops leading.
        term.resources.callback(self._publish, ())

    async def step(self) -> StepResult:
        """Run one autoscaler pass. If it fails, publish that as a problem of every pool, which raises an alert."""
        try:
            return await self._run_pass()
        except Exception as error:
            if not isinstance(error, INTERRUPTED):
                message = "the autoscaler fails: see the leader's log"
                kind = ProblemKind.PROVIDER_FAILING
                self._publish([Decision(pool, message, problem=kind) for pool in self._term.state.node_pools])
            raise

    async def _run_pass(self) -> StepResult:
        """Give the core the latest call results, let it decide, and carry out its decisions."""
        term = self._term
        while self._results:
            finished_call, call_result, ended_at = self._results.pop(0)
            self._core.record(finished_call, call_result, ended_at)
        inputs = ReconcileInput(
            term.state.copy(),  # a copy, because the core reads it in a thread
            self._membership.observed(),
            term.now(),
            voters=self._consensus.raft.membership.voters,
            clock_jumped_at=term.clocks.clock_jumped_at,
        )
        create_by = time.monotonic() + CREATE_START_S  # the deadline for ordering a server that this pass decides on
        # The core simulates the scheduler, which is too slow for the event loop.
        result = await asyncio.to_thread(self._core.decide, inputs)
        term.require_current()

        for call in result.calls:
            pool = inputs.state.node_pools[call.pool].value
            term.spawn(self._call(call, pool, _bind_call(call, inputs.state.server_tag)))
        for transaction in result.transactions:
            await term.commit(transaction)
        if result.purchase:
            await self._buy(result.purchase, inputs, create_by)
        self._publish(result.decisions)
        if result.wake_at is None:
            return StepResult(wake_at=inf)  # no timer is pending
        return StepResult(wake_at=max(result.wake_at, term.now() + PAUSE_S))

    async def _buy(self, purchase: Purchase, inputs: ReconcileInput, create_by: float) -> None:
        """Commit a new machine with its join token, and then create its server in the background.

        The provider is not called after the monotonic time `create_by`. A later leader relies on that limit to know
        when the server can no longer appear.
        """
        try:
            # `purchase.build_transaction` sets the token's real expiry.
            options = JoinTokenOptions(NodeRole.NODE, ttl_s=0.0, uses=1)
            token_text, token = create_join_token(inputs.state, options, inputs.now)
        except CaOperationRefused as error:
            self._finish(purchase, ProviderRefused(str(error)))
            return

        def create(provider: Provider) -> Server:
            # Build the request here, inside the provider call, so that an error counts as a failed purchase and the
            # pool backs off.
            request = _build_request(purchase, inputs, token_text)
            if time.monotonic() > create_by:
                raise ProviderRefused(f"the leader did not get to call the provider within {CREATE_START_S:g} s")
            return provider.create_server(request)

        if await self._term.commit(purchase.build_transaction(token)):
            self._term.spawn(self._call(purchase, purchase.pool, create))
        else:
            self._finish(purchase, ProviderRefused("the leader could not record the machine in time"))

    async def _call(self, call: Call, pool: NodePool, work: Callable[[Provider], Result]) -> None:
        """Run `work` on the pool's provider, and queue its result or error for the next pass."""
        self._counters["provider_calls"] += 1
        try:
            credentials = decrypt_credentials(self._term.state, self._vault, pool)
            result = await call_provider(pool, credentials, work, CALL_TIMEOUT_S)
        except ProviderFailed as error:
            result = error
        except SwarmletError as error:  # the provider or the request could not be built
            result = ProviderRefused(str(error))
        except Exception as error:  # noqa: BLE001 - the core needs a result for every call
            # Only the error's type is reported, because its message may quote a credential.
            result = ProviderFailed(f"{pool.provider}: unexpected {type(error).__name__}")
        if isinstance(result, Exception):
            self._counters["provider_failures"] += 1
            log.warning("provider_call_failed", pool=pool.name, call=type(call).__name__, error=str(result))
        self._finish(call, result)

    def _finish(self, call: Call, result: Result) -> None:
        """Queue a call's result for the core, and trigger the next pass."""
        self._results.append((call, result, self._term.now()))
        self._term.woken.notify()

    def _publish(self, decisions: Sequence[Decision]) -> None:
        """Share the decisions with all nodes through gossip, as many as fit in one record."""
        if decisions == self._published:
            return
        self._published = decisions

        # Problems come first and messages about single machines last, since the end of the list may be cut off.
        by_precedence = sorted(decisions, key=lambda decision: (decision.problem is None, bool(decision.machine)))
        items = []
        for decision in by_precedence:
            item = PoolDecision(
                pool=decision.pool,
                message=decision.message,
                machine=decision.machine,
                service=decision.service,
                problem=decision.problem or "",
            )
            items.append(item)

        running_totals = accumulate(len(encode(item)) for item in items)
        fitting_count = sum(total_bytes <= REPORT_BYTES_MAX for total_bytes in running_totals)
        report = PoolDecisions(items=tuple(items[:fitting_count])) if items else None
        self._membership.publish(POOL_DECISIONS_KEY, report)


def _bind_call(call: ListServers | DeleteServer, server_tag: str) -> Callable[[Provider], Result]:
    """Return a function that performs a list or delete call on a provider."""
    if isinstance(call, DeleteServer):
        return lambda provider: provider.delete_server(call.server)
    return lambda provider: provider.list_servers(server_tag)


def _build_request(purchase: Purchase, inputs: ReconcileInput, token: str) -> ServerRequest:
    """Build the provider request for a new server, with the scripts that install swarmlet and join the cluster."""
    machine = purchase.machine
    if (release := get_releases(inputs.state).current) is None:
        raise ProviderRefused("the cluster stores no release for new servers")

    voter_addresses = inputs.observed.list_join_addresses(inputs.voters)
    user_data = render_user_data(token, voter_addresses, release, machine.name)
    setup_script = render_setup_script(token, voter_addresses, release, machine.name)
    return ServerRequest(inputs.state.server_tag, machine.id, machine.name, machine.offer, user_data, setup_script)
