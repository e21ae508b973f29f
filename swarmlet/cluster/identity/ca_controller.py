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
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES, CertificateInUse, JoinToken
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole, PublicKeys
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

POLL_INTERVAL_S = 1.0
ATTEMPTS_MAX = 20
RETIREMENT_DELAY_MAX_S = 30.0
"""How long live nodes can delay a root's retirement. A compromised node would otherwise delay it forever."""
ROTATION_WAIT_S = 10.0
"""How long a request waits for a rotation, which takes about 3 s. Clients give up after 15 s."""

log = structlog.get_logger()


class RenewalRequest(FrozenModel):
    """A node's request to renew its certificate or record the current one.

    The response is a new certificate, or empty if the current one is still good and has been recorded.
    """

    keys: PublicKeys
    certificate: str


RENEW = Rpc("identity.renew", RenewalRequest, str, TrustLevel.MEMBER, timeout_s=5.0)  # for its own certificate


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
        idle_at = time.monotonic()

        async def step() -> StepResult:
            nonlocal idle_at
            change = plan_ca_maintenance(term.state, self._vault, (), term.now())
            if change is not None and time.monotonic() < idle_at + RETIREMENT_DELAY_MAX_S:
                change = plan_ca_maintenance(term.state, self._vault, self._find_live_members(observed()), term.now())
                if change is None:
                    return StepResult()  # some nodes have yet to renew their certificates
            if change is None or await term.commit(change):
                idle_at = time.monotonic()
            return StepResult()

        return step

    def _find_live_members(self, observed: ObservedState) -> set[NodeId]:
        live = (node for node in observed.nodes if observed.liveness(node) in (Liveness.ALIVE, Liveness.SUSPECT))
        return {node for node in live if self._trust.current.role_of(node)}

    # Admin requests. Each raises `CaOperationRefused` or the errors of `Consensus.submit`. Dry runs store nothing.

    async def create_token(self, terms: JoinTokenOptions, *, dry_run: bool = False) -> tuple[str, JoinToken]:
        """Create and store a join token, and return its text and stored object."""
        await self._catch_up()
        text, stored = create_join_token(self._state, terms, await self._now())
        await self._submit_with_retry(
            lambda _state, _now: build_write(stored, None, f"create join token {stored.id}"), dry_run=dry_run
        )
        return text, stored

    async def revoke_token(self, id_: str) -> bool:
        """Revoke a join token, and return whether it exists."""

        def revoked(state: ClusterState, _now: float) -> Transaction | None:
            token = state.tables[JOIN_TOKENS].objects.get(id_)
            return token.build_update(f"revoke join token {id_}", is_revoked=True) if token else None

        return await self._submit_with_retry(revoked)

    async def rotate_root(self, overlap_s: float, *, dry_run: bool = False) -> None:
        """Create a new root CA, keeping older roots trusted for `overlap_s`."""
        await self._catch_up()
        roots_max = CROSS_SIGNED_MAX if overlap_s else CROSS_SIGNED_MAX + 1
        if len(list_root_cas(self._state)) >= roots_max:
            raise CaOperationRefused(
                "too many root certificates are active: wait until one is retired (`swarmlet cluster ca status`)"
            )
        await self._submit_with_retry(
            lambda state, now: build_new_root_ca(state, self._vault, now, overlap_s), dry_run=dry_run
        )

    async def wait_for_rotation(self, observed: Callable[[], ObservedState]) -> bool:
        """Wait until credentials that pin the signing root would work and last, and return whether that happened."""
        deadline = time.monotonic() + ROTATION_WAIT_S
        with subscribe_to_signals(self._consensus.replica.changed) as changed:
            while self._is_rotating(observed()) and (left_s := deadline - time.monotonic()) > 0:
                changed.clear()
                await wait_for_event(changed, left_s)
        return not self._is_rotating(observed())

    def _is_rotating(self, observed: ObservedState) -> bool:
        state = self._state
        root = signing_root(self._state)
        if is_root_compromised(state, root):
            return True

        # A joining host refuses a voter whose certificate is not from the root in its token.
        for node, in_use in state.tables[NODE_CERTIFICATES].objects.items():
            is_lagging_voter = in_use.value.root != root.id and state.role_of(node) is NodeRole.VOTER
            if is_lagging_voter and observed.liveness(node) is Liveness.ALIVE:
                return True
        return False

    # Node requests

    async def admit_node(self, request: joining.JoinRequest) -> str:
        """Admit a joining node and return its certificate chain. Raises `JoinRefused` for a final refusal."""

        def admitted(state: ClusterState, now: float) -> Transaction | None:
            return (
                None
                if self._is_member(request, now)
                else joining.build_join_transaction(state, self._vault, request, now)
            )

        if not self._is_member(request, self._clocks.now()):
            if find_join_token(self._state, request.secret) is None:
                # Validate outside the lock, so that unauthenticated clients cannot block other writes.
                await self._catch_up()
                admitted(self._state, self._clocks.now())
            await self._submit_with_retry(admitted)
        identity = self._trust.current.identities[request.node]
        return load_signing_ca(self._state, self._vault).sign_node(identity, self._clocks.now())

    async def on_renewal(self, sender: NodeId, request: RenewalRequest) -> str:
        """Handle a `RenewalRequest` by issuing a new certificate or recording the current one."""
        now = self._clocks.now()
        identity = self._trust.current.identities.get(sender)
        if identity is None or identity.is_removed or identity.keys != request.keys:
            raise CaOperationRefused(f"the cluster knows no node {sender} with these keys")

        root = signing_root(self._state)
        if not request.certificate or is_renewal_due(
            parse_node_certificate(request.certificate), self._trust.current, root.id, now
        ):
            return load_signing_ca(self._state, self._vault).sign_node(identity, now)

        # No renewal is due: the node reports the certificate that it uses.
        certificate = verify_node_certificate(request.certificate, [root.certificate])
        if certificate.node != sender:
            raise CaOperationRefused("that is the certificate of another node")
        in_use = CertificateInUse(node=sender, root=certificate.root, expires_at=certificate.expires_at)
        recorded = self._state.tables[NODE_CERTIFICATES].objects.get(sender)
        if recorded is not None and certificate.expires_at < recorded.value.expires_at <= now + CERTIFICATE_LIFETIME_S:
            # The recorded expiry never decreases, or a node could flood the log by alternating two certificates.
            return load_signing_ca(self._state, self._vault).sign_node(identity, now)
        if recorded is None or recorded.value != in_use:
            await self._consensus.submit(build_write(in_use, recorded, f"node {identity.name} uses a new certificate"))
        return ""

    def _is_member(self, request: joining.JoinRequest, now: float) -> bool:
        is_current = self._state.revision >= self._trust.bundle.revision
        member = joining.find_rejoining_member(request, self._trust.current)
        return is_current and member is not None and joining.has_valid_certificate(self._state, request.node, now)

    # Writing

    async def _submit_with_retry(
        self, plan: Callable[[ClusterState, float], Transaction | None], *, dry_run: bool = False
    ) -> bool:
        """Plan and submit a transaction, retrying on conflict. Return whether there was anything to write."""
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
        await self._consensus.read_barrier()
        self._trust.update_from_state(self._state)

    async def _now(self) -> float:
        try:
            await self._clocks.compare()
        except TimeoutError as error:
            raise CaOperationRefused(f"{error}: try again") from error
        return self._clocks.now()
