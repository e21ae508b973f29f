"""The name and roles of a login, from its ID token and UserInfo, against an OIDC provider on HTTPS."""

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from lab.openid import CLIENT_ID, PERSON, OpenIdProvider, an_openid_provider, ec_key, encoded, rsa_key, signed
from lab.outbound import LOOPBACK_RULES
from swarmlet.api.oidc.id_token import IdTokenRefused
from swarmlet.api.oidc.tokens import BEARER_CHARS_MAX, join_bearer_token
from swarmlet.api.oidc.user_info import RETRY_AFTER_S
from swarmlet.api.oidc.verifier import LoginVerifier
from swarmlet.model.access import AccessGrant
from swarmlet.model.oidc import ClaimMapping, OidcClient, OidcProvider

ADA = "oidc:ada@example.org: viewer"
WITHOUT_PERSON = dict.fromkeys(PERSON)


class Node:
    """A verifier with one mapping."""

    def __init__(self, provider: OpenIdProvider) -> None:
        self.provider = provider
        self.verifier = LoginVerifier(
            LOOPBACK_RULES, OidcClient(issuer=provider.issuer, client_id=CLIENT_ID, ca=provider.ca)
        )
        self.mapping, self.settings, self.monotonic = "groups=shop", {}, 0.0

    async def judge(self, id_token: str, access_token: str = "opaque") -> str:
        """Return the name with the role or the reason for having none, or else the refusal."""
        self.provider.access_tokens.add(access_token)
        claim, value = self.mapping.split("=")
        mapping = ClaimMapping(name="shop", claim=claim, value=value, grant=AccessGrant(role="viewer"))
        settings = OidcProvider(client=self.verifier.client, mappings=(mapping,), **self.settings)
        bearer_token = join_bearer_token(id_token, access_token)
        try:
            principal = await self.verifier.authenticate(bearer_token, settings, time.time(), self.monotonic)
        except IdTokenRefused as refused:
            return str(refused)
        return f"{principal.name}: {principal.grants[0].role if principal.grants else principal.missing_roles_reason}"


@pytest.fixture
async def provider(tmp_path: Path) -> AsyncIterator[OpenIdProvider]:
    async with an_openid_provider(tmp_path) as provider:
        yield provider


@pytest.fixture
async def node(provider: OpenIdProvider) -> AsyncIterator[Node]:
    created = Node(provider)
    yield created
    await created.verifier.close()


def an_access_token(provider: OpenIdProvider, **changes: object) -> str:
    return signed(provider.claims(**WITHOUT_PERSON | {"client_id": CLIENT_ID} | changes), rsa_key(), typ="at+jwt")


async def test_user_info_is_read_once_for_each_token(node: Node, provider: OpenIdProvider) -> None:
    """karakeep-app/karakeep#410."""
    token = provider.token(**WITHOUT_PERSON)

    assert await asyncio.gather(*(node.judge(token) for _ in range(5))) == [ADA] * 5
    assert provider.asked["/userinfo"] == 1
    provider.user_info["groups"] = []
    assert "no role mapping" in await node.judge(provider.token(**WITHOUT_PERSON, jti="newer"))


async def test_a_complete_id_token_needs_no_user_info(node: Node, provider: OpenIdProvider) -> None:
    assert await node.judge(provider.token()) == ADA
    assert not provider.asked["/userinfo"]


async def test_a_failed_request_is_explained_and_repeated(node: Node, provider: OpenIdProvider) -> None:
    token = provider.token(groups=None)
    provider.metadata = {"userinfo_endpoint": f"{provider.issuer}/moved"}
    assert "UserInfo was not read, because its request failed" in await node.judge(token)

    provider.metadata = {}
    node.monotonic += RETRY_AFTER_S

    assert await node.judge(token) == ADA


USER_INFO: dict[str, tuple[Callable[[OpenIdProvider], object], str]] = {
    "signed": (lambda at: at.token(exp=None, iat=None), ADA),
    "signed without issuer and audience": (lambda at: at.token(iss=None, aud=None), ADA),
    "for another user": (lambda at: {**PERSON, "sub": "2"}, "another user"),
    "without a user": (lambda at: PERSON, "another user"),
    "signed for another user": (lambda at: at.token(sub="2"), "another user"),
    "signed for another client": (lambda at: at.token(aud=["other"]), "audience"),
    "signed as another issuer": (lambda at: at.token(iss="https://other"), "issuer"),
    "signed by another key": (lambda at: signed(at.claims(), ec_key()), "not signed by"),
    "unsigned": (lambda at: f"{encoded({'alg': 'none'})}.{encoded(at.claims())}.", "algorithm"),
    "a web page": (lambda at: "<html>é", "malformed"),
}


@pytest.mark.parametrize("respond, expected", USER_INFO.values(), ids=USER_INFO)
async def test_t5_18_user_info_counts_only_for_this_user_and_client(
    node: Node, provider: OpenIdProvider, respond: Callable[[OpenIdProvider], dict | str], expected: str
) -> None:
    provider.user_info = respond(provider)

    assert expected in await node.judge(provider.token(groups=None))


async def test_t5_18_an_access_token_from_another_login_is_not_used(node: Node, provider: OpenIdProvider) -> None:
    bound = provider.token(groups=None, at_hash=encoded(hashlib.sha256(b"opaque").digest()[:16]))

    assert await node.judge(bound) == ADA
    assert "another login" in await node.judge(bound, "other")
    assert "another login" in await node.judge(provider.token(groups=None), an_access_token(provider, client_id="x"))


async def test_an_access_token_that_fits_no_header_is_left_out(node: Node, provider: OpenIdProvider) -> None:
    assert "exceed 8 KB" in await node.judge(provider.token(groups=None), "x" * BEARER_CHARS_MAX)


@pytest.mark.parametrize(
    "in_token, in_user_info, trusts_emails, expected",
    [
        ({"email_verified": "true"}, {}, False, ADA),
        ({"email_verified": None}, {}, False, ADA),
        ({"email_verified": 1}, {}, False, "until you verify it"),
        ({"email_verified": None}, {"email_verified": None}, False, "--trust-emails"),
        ({"email_verified": None}, {"email_verified": None}, True, ADA),
        ({"email_verified": None}, {"email_verified": False}, True, "until you verify it"),
        ({"email_verified": None}, {"sub": "2"}, True, "no verified email"),
        ({"email_verified": None}, {"email": "own@example.org"}, False, "no verified email"),
        ({"email": None}, {"email_verified": None}, False, "no verified email"),
    ],
)
async def test_t5_9_an_email_counts_only_if_that_address_is_verified_or_trusted(
    node: Node, provider: OpenIdProvider, in_token: dict, in_user_info: dict, trusts_emails: bool, expected: str
) -> None:
    provider.user_info |= in_user_info
    node.settings = {"trusts_emails": trusts_emails}

    assert expected in await node.judge(provider.token(**in_token))


@pytest.mark.parametrize("mapping, value", [("admin=true", True), ("admin=7", [5, 7])])
async def test_booleans_and_numbers_can_be_mapped(
    node: Node, provider: OpenIdProvider, mapping: str, value: object
) -> None:
    node.mapping = mapping

    assert await node.judge(provider.token(admin=value)) == ADA


@pytest.mark.filterwarnings("ignore:EdDSA is deprecated")
@pytest.mark.parametrize("header", [{"alg": "EdDSA"}, {"alg": "Ed25519", "typ": "application/jwt", "kid": "ed"}])
async def test_rare_headers_and_null_claims_are_accepted(node: Node, provider: OpenIdProvider, header: dict) -> None:
    provider.keys["ed"] = Ed25519PrivateKey.generate()
    claims = provider.claims(aud=[CLIENT_ID]) | {"nbf": None, "azp": None}

    assert await node.judge(signed(claims, provider.keys["ed"], **header)) == ADA


async def test_a_user_without_a_role_sees_their_claims_but_no_mapping(node: Node, provider: OpenIdProvider) -> None:
    node.mapping = "roles=secret-team"

    reason = await node.judge(provider.token(nonce="hidden", name="\x1b[2J"))

    assert 'groups=["shop"]' in reason and "The provider sent no 'roles'" in reason
    assert not any(text in reason for text in ("secret-team", "hidden", "\x1b"))


async def test_a_refreshed_access_token_continues_a_login_with_current_claims(
    node: Node, provider: OpenIdProvider
) -> None:
    """int128/kubelogin#536."""
    expired = provider.token(exp=1, at_hash="of the first access token")

    assert await node.judge(expired, an_access_token(provider)) == ADA
    del provider.user_info["groups"]
    assert "no role mapping" in await node.judge(expired, an_access_token(provider, jti="newer"))


ACCESS_TOKENS: dict[str, tuple[Callable[[OpenIdProvider], str], str]] = {
    "opaque": (lambda at: "opaque", "has expired"),
    "for another client": (lambda at: an_access_token(at, client_id="other"), "has expired"),
    "expired": (lambda at: an_access_token(at, exp=1), "has expired"),
    "without an expiry": (lambda at: an_access_token(at, exp=None), "has expired"),
    "forged": (lambda at: signed(at.claims(client_id=CLIENT_ID), ec_key()), "not signed by"),
}


@pytest.mark.parametrize("make_token, cause", ACCESS_TOKENS.values(), ids=ACCESS_TOKENS)
async def test_t5_19_no_other_access_token_revives_an_expired_id_token(
    node: Node, provider: OpenIdProvider, make_token: Callable[[OpenIdProvider], str], cause: str
) -> None:
    assert cause in await node.judge(provider.token(exp=1), make_token(provider))


async def test_t5_19_an_own_access_token_does_not_revive_another_user_s_id_token(
    node: Node, provider: OpenIdProvider
) -> None:
    assert "another user" in await node.judge(provider.token(exp=1, sub="admin"), an_access_token(provider))
