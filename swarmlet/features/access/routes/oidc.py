"""Routes for the OIDC provider and the mappings from its claims to roles."""

from swarmlet.api.access.id_tokens import get_oidc_provider
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.oidc.discovery import discover_provider
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.access import endpoints
from swarmlet.features.access.schema.oidc import ClaimMappingRequest, OidcProviderRequest, OidcProviderView
from swarmlet.model import transaction
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.oidc import OIDC, PROVIDER, ClaimMapping, OidcClient, OidcProvider
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind

routes = Routes()


@routes.handle(endpoints.GET_OIDC_CLIENT)
async def show_login(call: Call) -> OidcClient:
    """Return the OIDC issuer and client to log in with. No credential is required."""
    client: OidcClient = _require_provider(call.state).value.client
    return client


@routes.view(endpoints.GET_OIDC_PROVIDER)
def show_provider(snapshot: ClusterSnapshot, _call: Call) -> OidcProviderView:
    """Return the OIDC provider and its role mappings."""
    return OidcProviderView.from_sources(_require_provider(snapshot.state).value)


@routes.handle(endpoints.SET_OIDC_PROVIDER)
async def set_provider(call: Call[OidcProviderRequest]) -> WriteReply:
    """Configure the OIDC provider, which must be reachable.

    The issuer cannot be changed while role mappings exist.
    """
    request = call.body
    await discover_provider(call.agent.outbound, request.client)

    def build_transaction(state: ClusterState) -> Transaction:
        before = get_oidc_provider(state)
        mappings = before.value.mappings if before else ()
        if before and mappings and before.value.client.issuer != request.client.issuer:
            message = (
                f"the mappings are for users of {before.value.client.issuer}: run 'swarmlet auth oidc unset' first"
            )
            raise _refused("other-issuer", message, RefusalKind.CONFLICT)
        after = OidcProvider(**dict(request), mappings=mappings)
        return transaction.build_write(after, before, f"users log in at {request.client.issuer}")

    return await call.commit(build_transaction)


@routes.handle(endpoints.UNSET_OIDC_PROVIDER)
async def unset_provider(call: Call) -> WriteReply:
    """Remove the OIDC provider and its role mappings, ending all logins."""
    text = "The OIDC provider and all role mappings are removed, and all users are logged out."
    loss = Loss(kind=LossKind.CREDENTIAL, subject="oidc", text=text)
    return await call.commit_losing(loss, lambda state: _require_provider(state).build_delete("OIDC login is disabled"))


@routes.handle(endpoints.SET_ROLE_MAPPING)
async def set_mapping(call: Call[ClaimMappingRequest]) -> WriteReply:
    """Create or replace a mapping from an OIDC claim to a role."""
    request = call.body
    mapping = ClaimMapping(name=call.path["mapping"], **dict(request))
    return await call.commit(lambda state: _update_mapping(state, mapping.name, mapping))


@routes.handle(endpoints.REMOVE_ROLE_MAPPING)
async def remove_mapping(call: Call) -> WriteReply:
    """Remove a role mapping."""
    name = call.path["mapping"]
    text = f"The mapping {name} is removed. Logged-in users lose its role too."
    loss = Loss(kind=LossKind.SETTING, subject=name, text=text)
    return await call.commit_losing(loss, lambda state: _update_mapping(state, name, None))


def _update_mapping(state: ClusterState, name: str, mapping: ClaimMapping | None) -> Transaction:
    """Build the transaction that sets the named role mapping, or removes it if `mapping` is None."""
    before = _require_provider(state)
    mappings = {existing.name: existing for existing in before.value.mappings}
    if mapping is not None:
        mappings[name] = mapping
        reason = f"{mapping.claim} {mapping.value!r} maps to {mapping.grant}"
    elif mappings.pop(name, None) is not None:
        reason = f"mapping {name} is removed"
    else:
        raise _refused("unknown-mapping", f"mapping {name!r} not found: see 'swarmlet auth oidc inspect'")
    provider = OidcProvider.model_validate(dict(before.value, mappings=tuple(mappings.values())))
    return transaction.build_write(provider, before, reason)


def _require_provider(state: ClusterState) -> Versioned[OidcProvider]:
    if (provider := get_oidc_provider(state)) is None:
        raise _refused(
            "no-provider",
            "this cluster has no OpenID provider: an admin can configure one with 'swarmlet auth oidc set'",
        )
    return provider


def _refused(rule: str, message: str, kind: RefusalKind = RefusalKind.UNKNOWN) -> AdmissionError:
    return AdmissionError(AdmissionRefusal(rule=rule, object=OIDC + PROVIDER, message=message, kind=kind))
