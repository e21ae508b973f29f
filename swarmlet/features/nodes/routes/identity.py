"""Routes for join tokens and the cluster CA."""

from collections.abc import Iterable
from datetime import timedelta

from swarmlet.api.access.tls import outdated_credentials
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions, token_rejection_reason
from swarmlet.cluster.pki.roots import list_root_cas, signing_root
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.schema.identity import (
    CaRootView,
    CaRotationRequest,
    CaView,
    JoinTokenRequest,
    JoinTokenView,
    NewJoinToken,
    NodeCertificateView,
)
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES, CertificateInUse
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningKind

routes = Routes()


@routes.handle(endpoints.LIST_JOIN_TOKENS)
async def list_join_tokens(call: Call) -> list[JoinTokenView]:
    """List the join tokens, without their secrets."""
    await call.agent.consensus.read_barrier()
    state = call.state
    trusted = TrustedNodes.from_state(state)

    views = []
    for stored in sorted(state.tables[JOIN_TOKENS].objects.values(), key=lambda stored: stored.created):
        token = stored.value
        joined_names = [trusted.identities[node].name for node in token.used_by if node in trusted.identities]
        rejection = token_rejection_reason(token, state, trusted, call.now())
        views.append(JoinTokenView.from_sources(token, used_by=joined_names, state=rejection or "valid"))
    return views


@routes.handle(endpoints.CREATE_JOIN_TOKEN)
async def create_join_token(call: Call[JoinTokenRequest]) -> NewJoinToken:
    """Create a token with which hosts can join the cluster."""
    agent = call.agent
    request = call.body
    options = JoinTokenOptions(request.role, request.ttl_s, request.uses, request.labels)
    await agent.consensus.read_barrier()
    await agent.authority.wait_for_rotation(agent.membership.observed)
    token_text, stored = await agent.authority.create_token(options, dry_run=call.is_dry_run)
    if call.is_dry_run:
        hosts = "1 host" if options.uses == 1 else f"{options.uses} hosts"
        # This call raises, and so ends the request.
        call.end_dry_run(
            f"create a token that joins {hosts} as {options.role} within {timedelta(seconds=options.ttl_s)}"
        )

    snapshot = agent.take_snapshot()
    addresses = snapshot.observed.list_join_addresses(snapshot.voters)
    return NewJoinToken(id=stored.id, token=token_text, addresses=addresses)


@routes.handle(endpoints.REVOKE_JOIN_TOKEN)
async def revoke_join_token(call: Call) -> WriteReply:
    """Revoke a join token. Nodes that have already joined with it are unaffected."""
    id_ = call.path["id"]
    await call.catch_up()

    def build(state: ClusterState) -> Transaction:
        stored = state.tables[JOIN_TOKENS].objects.get(id_)
        if stored is None:
            raise NotFound("join token not found: `swarmlet cluster join-token ls` shows their ids")
        return stored.build_update(f"revoke join token {id_}", is_revoked=True)

    text = f"The join token {id_} is revoked. Nodes that have joined with it stay."
    return await call.commit_losing(Loss(kind=LossKind.CREDENTIAL, subject=id_, text=text), build)


@routes.handle(endpoints.GET_CA)
async def show_ca(call: Call) -> CaView:
    """Return the CA's root certificates and each node's certificate status."""
    await call.agent.consensus.catch_up_after_restart()
    return _build_ca_view(call)


@routes.handle(endpoints.ROTATE_CA)
async def rotate_ca(call: Call[CaRotationRequest]) -> CaView:
    """Create a new root certificate. The old one is retired after the overlap period."""
    agent = call.agent
    request = call.body
    overlap = timedelta(seconds=request.overlap_s)
    text = f"The present root CA expires after {overlap}, and all join tokens with it."
    call.declare_losses([Loss(kind=LossKind.CREDENTIAL, subject="root CA", text=text)])
    await agent.authority.rotate_root(request.overlap_s, dry_run=call.is_dry_run)
    state = agent.consensus.replica.state
    if call.is_dry_run:
        # Describe the rotation that was only checked. `end_dry_run` raises, and so ends the request.
        old_root_id = signing_root(state).id
        names = ", ".join(sorted(outdated_credentials(state, after_rotation=True)))
        text = f"clients could not verify the cluster with the root CA of {names}"
        warnings = [WarningKind.CREDENTIALS_WOULD_END.describe(text)] if names else []
        call.end_dry_run(
            f"replace root {old_root_id}, which expires with its join tokens after {overlap}", warnings=warnings
        )
    return _build_ca_view(call, outdated_credentials(state))


def _build_ca_view(call: Call, outdated: Iterable[str] = ()) -> CaView:
    """Describe the CA's roots and each member's certificate. `outdated` names the API credentials to reissue."""
    state = call.state
    trusted = TrustedNodes.from_state(state)
    in_use: dict[str, CertificateInUse] = {}
    for node, stored in state.tables[NODE_CERTIFICATES].objects.items():
        in_use[node] = stored.value
    members = [identity for identity in trusted.identities.values() if not identity.is_removed]
    members.sort(key=lambda identity: identity.name)
    return CaView(
        roots=[CaRootView.from_sources(root.value) for root in list_root_cas(state)],
        nodes=[NodeCertificateView.from_sources(member, in_use.get(member.node)) for member in members],
        outdated_credentials=sorted(outdated),
    )
