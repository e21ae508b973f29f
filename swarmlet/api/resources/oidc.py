"""Routes for the OIDC provider and the mappings from its claims to roles."""

from aiohttp import web

from swarmlet.api.access.id_tokens import provider_of
from swarmlet.api.oidc.discovery import discover
from swarmlet.api.peer import Moment
from swarmlet.api.requests import PEER, ApiRoutes, answer, body, write
from swarmlet.api.rights import Right, needs, public
from swarmlet.api.schema.oidc import MappingRequest, ProviderRequest, ProviderView
from swarmlet.model import transaction
from swarmlet.model.oidc import OIDC, PROVIDER, ClaimMapping, OidcClient, OidcProvider
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind, Refused

routes = ApiRoutes()


@routes.get("/v1/login", returns=OidcClient)
@public
async def show_login(request: web.Request) -> web.Response:
    """Return the OIDC issuer and client to log in with. No credential is required."""
    client: OidcClient = _known(request.app[PEER].consensus.replica.state).value.client
    return answer(client, 0)


@routes.shows("/v1/oidc")
@needs(Right.ADMINISTER)
def show_provider(snapshot: Moment, _request: web.Request) -> ProviderView:
    """Return the OIDC provider and its role mappings."""
    return ProviderView.of(_known(snapshot.state).value)


@routes.put("/v1/oidc", body=ProviderRequest)
@needs(Right.ADMINISTER)
async def set_provider(request: web.Request) -> web.Response:
    """Configure the OIDC provider, which must be reachable.

    The issuer cannot be changed while role mappings exist.
    """
    wanted = await body(request, ProviderRequest)
    await discover(wanted.client)

    def make(state: ClusterState) -> Transaction:
        before = provider_of(state)
        mappings = before.value.mappings if before else ()
        if before and mappings and before.value.client.issuer != wanted.client.issuer:
            message = (
                f"the mappings are for people of {before.value.client.issuer}: run 'swarmlet auth oidc unset' first"
            )
            raise _refused("other-issuer", message, RefusalKind.IN_THE_WAY)
        after = OidcProvider(client=wanted.client, username_claim=wanted.username_claim, mappings=mappings)
        return transaction.write(after, before, f"people log in at {wanted.client.issuer}")

    return await write(request, make)


@routes.delete("/v1/oidc")
@needs(Right.ADMINISTER)
async def unset_provider(request: web.Request) -> web.Response:
    """Remove the OIDC provider and its role mappings, ending all logins."""
    return await write(request, lambda state: _known(state).deleted("people no longer log in"))


@routes.put("/v1/oidc/mappings/{mapping}", body=MappingRequest)
@needs(Right.ADMINISTER)
async def set_mapping(request: web.Request) -> web.Response:
    """Create or replace a mapping from an OIDC claim to a role."""
    wanted = await body(request, MappingRequest)
    mapping = ClaimMapping(name=request.match_info["mapping"], **dict(wanted))
    return await write(request, lambda state: _mapped(state, mapping.name, mapping))


@routes.delete("/v1/oidc/mappings/{mapping}")
@needs(Right.ADMINISTER)
async def remove_mapping(request: web.Request) -> web.Response:
    """Remove a role mapping."""
    return await write(request, lambda state: _mapped(state, request.match_info["mapping"], None))


def _mapped(state: ClusterState, name: str, mapping: ClaimMapping | None) -> Transaction:
    before = _known(state)
    mappings = {existing.name: existing for existing in before.value.mappings}
    if mapping is not None:
        mappings[name], reason = mapping, f"{mapping.claim} {mapping.value!r} makes {mapping.grant}"
    elif mappings.pop(name, None) is not None:
        reason = f"mapping {name} is removed"
    else:
        raise _refused("unknown-mapping", f"no mapping is called {name!r}: see 'swarmlet auth oidc inspect'")
    return transaction.write(OidcProvider(**dict(before.value, mappings=tuple(mappings.values()))), before, reason)


def _known(state: ClusterState) -> Versioned[OidcProvider]:
    if (provider := provider_of(state)) is None:
        raise _refused(
            "no-provider", "this cluster has no OpenID provider: an admin names one by 'swarmlet auth oidc set'"
        )
    return provider


def _refused(rule: str, message: str, kind: RefusalKind = RefusalKind.UNKNOWN) -> Refused:
    return Refused(AdmissionRefusal(rule=rule, object=OIDC + PROVIDER, message=message, kind=kind))
