"""Verify the bearer token of an OIDC login on a node.

A provider need not issue a new ID token at a refresh (OpenID Connect Core 1.0, §12.2). An expired ID token is therefore
accepted beside an access token that the provider has signed for this client and user (RFC 9068), with only the current
claims from UserInfo. An opaque access token does not suffice, since any other application of the user holds one too.
"""

from swarmlet.api.oidc.claims import build_principal, merge_claims, needs_user_info
from swarmlet.api.oidc.id_token import IdToken, IdTokenRefused, SignedToken
from swarmlet.api.oidc.keys import SigningKeyCache
from swarmlet.api.oidc.tokens import read_unverified_claims, split_bearer_token
from swarmlet.api.oidc.user_info import UserInfo, UserInfoCache
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OidcClient, OidcProvider
from swarmlet.outbound.rules import OutboundRules

CLIENT_CLAIMS = ("client_id", "azp", "cid", "appid")
"""The claims that name an access token's client: in RFC 9068, and at Keycloak, Okta and Entra ID."""
EXPIRED = "it has expired; run 'swarmlet auth login'"


class LoginVerifier:
    """Verifies the logins at one provider, and caches what it reads from there."""

    def __init__(self, outbound: OutboundRules, client: OidcClient) -> None:
        self.client = client
        self._keys = SigningKeyCache(outbound, client)
        self._user_info = UserInfoCache(outbound, self._keys)

    async def authenticate(self, bearer_token: str, provider: OidcProvider, now: float, monotonic: float) -> Principal:
        """Return the principal of a login. Raises `IdTokenRefused`.

        `now` is the Unix time, for the tokens' claims. `monotonic` is the monotonic time, for the age of cached data.
        """
        id_token_text, access_token = split_bearer_token(bearer_token)
        id_token = IdToken(id_token_text)
        await self._keys.verify(id_token, monotonic)
        id_token.check_claims(self.client, now)
        if now >= id_token.expires_at:
            return await self._authenticate_refreshed(id_token, access_token, provider, now, monotonic)

        claims = merge_claims(id_token.claims, {})
        if not needs_user_info(claims, provider):
            user_info = UserInfo({})
        elif not access_token:
            user_info = UserInfo({}, "no access token came with the ID token, or both exceed 8 KB")
        elif self._is_for_another_client(access_token, id_token):
            user_info = UserInfo({}, "the access token is from another login")
        else:
            user_info = await self._user_info.read(id_token, access_token, monotonic)
        return build_principal(merge_claims(claims, user_info.claims), provider, id_token.expires_at, user_info.problem)

    async def close(self) -> None:
        """Cancel the requests to the provider."""
        await self._user_info.close()
        await self._keys.close()

    async def _authenticate_refreshed(
        self, id_token: IdToken, access_token: str, provider: OidcProvider, now: float, monotonic: float
    ) -> Principal:
        """Return the principal of a login whose ID token has expired, if its access token proves that it continues."""
        if _find_client(access_token) != self.client.client_id:
            raise IdTokenRefused(EXPIRED)
        signed_token = SignedToken(access_token)
        await self._keys.verify(signed_token, monotonic)
        expires_at = signed_token.claims.get("exp")
        if not isinstance(expires_at, int | float) or now >= expires_at:
            raise IdTokenRefused(EXPIRED)

        # The provider confirms here that this is one of its access tokens, and that it belongs to the same user.
        user_info = await self._user_info.read(id_token, access_token, monotonic)
        if user_info.problem:
            raise IdTokenRefused(f"it has expired, and UserInfo was not read, because {user_info.problem}")
        if not user_info.claims:
            raise IdTokenRefused(EXPIRED)
        return build_principal(merge_claims({}, user_info.claims), provider, expires_at, user_info_problem="")

    def _is_for_another_client(self, access_token: str, id_token: IdToken) -> bool:
        """Return whether an access token is known not to be this client's. Its UserInfo could list other roles."""
        # A forged client does not help an attacker, because the provider then refuses the token.
        client_id = _find_client(access_token)
        return id_token.excludes(access_token) if client_id is None else client_id != self.client.client_id


def _find_client(access_token: str) -> object:
    """Return the client that an access token names, without verifying it, or None."""
    claims = read_unverified_claims(access_token)
    return next((claims[name] for name in CLIENT_CLAIMS if name in claims), None)
