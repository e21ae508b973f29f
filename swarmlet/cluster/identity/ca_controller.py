"""The CA controller on voters: it admits nodes, renews certificates and handles admin requests.

The leader also replaces an exposed root and retires old ones (`cluster.pki.lifecycle`). Time is taken from the majority
of voters, so one wrong clock can neither expire a token nor misdate a certificate.
"""

import asyncio
import time
from collections.abc import Callable

import structlog

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.duty import LeaderDuty, Step, StepResult, Term
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki import joining
from swarmlet.cluster.pki.authority import (
    CERTIFICATE_LIFETIME_S,
    CROSS_SIGNED_MAX,
    parse_node_certificate,
    verify_node_certificate,
)
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions, create_join_token, find_join_token
from swarmlet.cluster.pki.lifecycle import is_renewal_due, plan_ca_maintenance
from swarmlet.cluster.pki.roots import (
    CaOperationRefused,
    build_new_root_ca,
    is_root_compromised,
    list_root_cas,
    load_signing_ca,
    signing_root,
)
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import Rpc, TrustLevel
from swarmlet.model.authority import NODE_CERTIFICATES, CertificateInUse, JoinToken
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole, PublicKeys
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

POLL_INTERVAL_S = 1.0
ATTEMPTS_MAX = 20
RETIREMENT_DELAY_MAX_S = 30.0
"""How long an old root CA's retirement waits for live nodes to renew their certificates.

Without a limit, a compromised node could keep the old root trusted forever by never renewing.
"""
ROTATION_WAIT_S = 10.0
"""How long an API request waits for a CA rotation, which takes about 3 s. API clients give up after 15 s."""

log = structlog.get_logger()


class RenewalRequest(FrozenModel):
    """A node's request to renew its certificate or record the current one.

    The response is a new certificate, or empty if the current one is still good and has been recorded.
    """

    keys: PublicKeys
    certificate: str


# Any member may call this RPC, because it can renew only the caller's own certificate.
RENEW = Rpc("identity.renew", RenewalRequest, str, TrustLevel.MEMBER, timeout_s=5.0)


class CaController:
    """The controller for the cluster CA, node admission and join tokens."""

    def __init__(self, consensus: Consensus, vault: Vault, trust: TrustStore, clocks: VoterClocks) -> None:
        self._consensus = consensus
        self._vault = vault
        self._trust = trust
        self._clocks = clocks
        self._write_lock = asyncio.Lock()

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    def build_duty(self, observed: Callable[[], ObservedState]) -> LeaderDuty:
        """Return the duty that replaces an exposed root, and removes old roots and join tokens."""
        return LeaderDuty(
            name="ca",
            purpose="maintain the CA",
            begin=lambda term: self._begin_maintenance(term, observed),
            pause_s=POLL_INTERVAL_S,
            interval_s=POLL_INTERVAL_S,
        )

    def _begin_maintenance(self, term: Term, observed: Callable[[], ObservedState]) -> Step:
        """Return the step function that commits at most one CA maintenance transaction per round."""
        # The last time at which maintenance committed a change or had nothing to do.
        last_progress_at = time.monotonic()

        async def step() -> StepResult:
            nonlocal last_progress_at
            # First find out whether any change is due, regardless of the nodes that still use an old root.
            change = plan_ca_maintenance(term.state, self._vault, live_nodes=(), now=term.now())
            if change is not None and time.monotonic() < last_progress_at + RETIREMENT_DELAY_MAX_S:
                # Plan again, this time keeping any root that a live node still uses. This is skipped once maintenance
                # has been held up for `RETIREMENT_DELAY_MAX_S`, so that one node cannot keep an old root forever.
                change = plan_ca_maintenance(term.state, self._vault, self._find_live_members(observed()), term.now())
                if change is None:
                    return StepResult()  # some nodes have yet to renew their certificates
            if change is None or await term.commit(change):
                last_progress_at = time.monotonic()
            return StepResult()

        return step

    def _find_live_members(self, observed: ObservedState) -> set[NodeId]:
        """Return the cluster members that gossip has not declared dead or departed."""
        live = (node for node in observed.nodes if observed.liveness(node) in (Liveness.ALIVE, Liveness.SUSPECT))
        return {node for node in live if self._trust.current.role_of(node) is not None}

    # Admin requests. Each raises `CaOperationRefused` or the errors of `Consensus.submit`. Dry runs store nothing.

    async def create_token(self, options: JoinTokenOptions, *, dry_run: bool = False) -> tuple[str, JoinToken]:
        """Create and store a join token, and return the token string and the stored record."""
        await self._catch_up()
        token_string, stored = create_join_token(self._state, options, await self._now())
        await self._submit_with_retry(
            lambda _state, _now: build_write(stored, None, f"create join token {stored.id}"), dry_run=dry_run
        )
        return token_string, stored

    async def rotate_root(self, overlap_s: float, *, dry_run: bool = False) -> None:
        """Create a new root CA, keeping older roots trusted for `overlap_s`."""
        await self._catch_up()
        # Each older root needs a cross-signature in every certificate chain, and a chain holds `CROSS_SIGNED_MAX`.
        # A rotation without overlap makes the older roots due for retirement at once, and is allowed one more root.
        roots_max = CROSS_SIGNED_MAX if overlap_s else CROSS_SIGNED_MAX + 1
        if len(list_root_cas(self._state)) >= roots_max:
            raise CaOperationRefused(
                "too many root certificates are active: wait until one is retired (`swarmlet cluster ca status`)"
            )
        await self._submit_with_retry(
            lambda state, now: build_new_root_ca(state, self._vault, now, overlap_s), dry_run=dry_run
        )

    async def wait_for_rotation(self, observed: Callable[[], ObservedState]) -> bool:
        """Wait for a CA rotation in progress to finish, and return whether it finished in time.

        Credentials such as join tokens pin the signing root. If they were issued during a rotation, they would not work
        yet or would soon become invalid.
        """
        deadline = time.monotonic() + ROTATION_WAIT_S
        with subscribe_to_signals(self._consensus.replica.changed) as changed:
            while self._is_rotating(observed()) and (left_s := deadline - time.monotonic()) > 0:
                changed.clear()
                await wait_for_event(changed, left_s)
        return not self._is_rotating(observed())

    def _is_rotating(self, observed: ObservedState) -> bool:
        """Return whether the signing root is about to be replaced, or a live voter still uses an older root."""
        state = self._state
        root = signing_root(self._state)
        if is_root_compromised(state, root):
            return True  # a former voter may know its key, so the leader is going to replace it

        # A joining host refuses a voter whose certificate is not from the root in its token.
        for node, in_use in state.tables[NODE_CERTIFICATES].objects.items():
            is_lagging_voter = in_use.value.root != root.id and state.role_of(node) is NodeRole.VOTER
            if is_lagging_voter and observed.liveness(node) is Liveness.ALIVE:
                return True
        return False

    # Node requests

    async def admit_node(self, request: joining.JoinRequest) -> str:
        """Admit a joining node and return its certificate chain. Raises `JoinRefused` for a final refusal."""

        def plan_admission(state: ClusterState, now: float) -> Transaction | None:
            if self._is_already_admitted(request, now):
                return None
            return joining.build_join_transaction(state, self._vault, request, now)

        if not self._is_already_admitted(request, self._clocks.now()):
            if find_join_token(self._state, request.secret) is None:
                # The token is unknown here. Catch up, and plan once without the write lock: that raises `JoinRefused`
                # for a bad token, so unauthenticated clients cannot hold the lock and block other writes.
                await self._catch_up()
                plan_admission(self._state, self._clocks.now())
            await self._submit_with_retry(plan_admission)
        identity = self._trust.current.identities[request.node]
        return load_signing_ca(self._state, self._vault).sign_node(identity, self._clocks.now())

    async def on_renewal(self, sender: NodeId, request: RenewalRequest) -> str:
        """Return a new certificate for a node, or record the one that it uses and return an empty string."""
        now = self._clocks.now()
        identity = self._trust.current.identities.get(sender)
        if identity is None or identity.is_removed or identity.keys != request.keys:
            raise CaOperationRefused(f"the cluster knows no node {sender} with these keys")

        root = signing_root(self._state)
        if not request.certificate or is_renewal_due(
            parse_node_certificate(request.certificate), self._trust.current, root.id, now
        ):
            return load_signing_ca(self._state, self._vault).sign_node(identity, now)

        # No renewal is due. The node is reporting the certificate that it uses, so verify and record it.
        certificate = verify_node_certificate(request.certificate, [root.certificate])
        if certificate.node != sender:
            raise CaOperationRefused("that is the certificate of another node")
        in_use = CertificateInUse(node=sender, root=certificate.root, expires_at=certificate.expires_at)
        recorded = self._state.tables[NODE_CERTIFICATES].objects.get(sender)
        latest_plausible_expiry = now + CERTIFICATE_LIFETIME_S  # a later one comes from a wrong clock, and is ignored
        if recorded is not None and certificate.expires_at < recorded.value.expires_at <= latest_plausible_expiry:
            # The node reports an older certificate than the recorded one, so give it a new certificate instead. If the
            # recorded expiry could decrease, a node could flood the Raft log by alternating between two certificates.
            return load_signing_ca(self._state, self._vault).sign_node(identity, now)
        if recorded is None or recorded.value != in_use:
            await self._consensus.submit(build_write(in_use, recorded, f"node {identity.name} uses a new certificate"))
        return ""

    def _is_already_admitted(self, request: joining.JoinRequest, now: float) -> bool:
        """Return whether the requester is a member with an unexpired certificate, which needs no join token."""
        # The answer combines the trust store with the state, so the state must be at least as new.
        is_state_current = self._state.revision >= self._trust.bundle.revision
        member = joining.find_rejoining_member(request, self._trust.current)
        return is_state_current and member is not None and joining.has_valid_certificate(self._state, request.node, now)

    # Writing

    async def _submit_with_retry(
        self, plan: Callable[[ClusterState, float], Transaction | None], *, dry_run: bool = False
    ) -> bool:
        """Plan and submit a transaction, retrying on conflict. Return whether there was anything to write.

        Each attempt calls `plan` with the latest state. `plan` returns None if there is nothing to write.
        """
        await self._catch_up()
        now = await self._now()
        async with self._write_lock:
            for _ in range(ATTEMPTS_MAX):
                if (change := plan(self._state, now)) is None:
                    return False
                if dry_run:
                    return True
                result = await self._consensus.submit(change)
                self._trust.update_from_state(self._state)
                if result.succeeded:
                    return True
        raise CaOperationRefused("too many concurrent changes: try again")

    async def _catch_up(self) -> None:
        """Wait until the local state has all committed writes, and update the trusted nodes and roots from it."""
        await self._consensus.read_barrier()
        self._trust.update_from_state(self._state)

    async def _now(self) -> float:
        """Return the Unix time that a majority of voters confirms. Raises `CaOperationRefused` if too few respond."""
        try:
            await self._clocks.compare()
        except TimeoutError as error:
            raise CaOperationRefused(f"{error}: try again") from error
        return self._clocks.now()
