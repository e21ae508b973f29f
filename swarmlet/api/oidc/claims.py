"""Turn a user's verified claims into a principal, and explain why they give no name or no role.

Mappings only grant, and the ID token takes precedence over UserInfo. So a user gains no role by withholding the access
token. An explanation shows users their own claims and the names of the mapped claims, but never a mapping's value.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from swarmlet.api.oidc.id_token import IdTokenRefused
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OidcProvider, get_claim, has_verified_email

NAME_LENGTH_MAX = 255
VALUE_CHARS_MAX = 300
DESCRIPTION_CHARS_MAX = 2_000
HIDDEN_CLAIMS = frozenset(
    [
        "iss",
        "aud",
        "azp",
        "exp",
        "iat",
        "nbf",
        "jti",
        "sid",
        "nonce",
        "auth_time",
        "at_hash",
        "c_hash",
        "_claim_sources",
    ]
)
"""They describe the token and not the user. `_claim_sources` can hold other tokens."""
Claims = Mapping[str, Any]


def merge_claims(id_token_claims: Claims, user_info: Claims) -> Claims:
    """Add the claims from UserInfo that the ID token lacks. A null counts as absent."""
    own_claims = {name: value for name, value in id_token_claims.items() if value is not None}
    added_claims = {name: value for name, value in user_info.items() if value is not None}
    # `email_verified` is valid only for the address that it came with.
    if "email" not in own_claims:
        own_claims.pop("email_verified", None)
    elif own_claims["email"] != added_claims.get("email"):
        added_claims.pop("email_verified", None)
    return added_claims | own_claims


def needs_user_info(id_token_claims: Claims, provider: OidcProvider) -> bool:
    """Return whether UserInfo could change a user's name or roles, or help to explain why there are none."""
    if any(get_claim(id_token_claims, name) is None for name in provider.claim_names):
        return True
    return not any(mapping.matches_claims(id_token_claims) for mapping in provider.mappings)


def build_principal(claims: Claims, provider: OidcProvider, expires_at: float, user_info_problem: str) -> Principal:
    """Return the user's name and the roles of the matching mappings. Raises `IdTokenRefused` if there is no name."""
    # Trust does not override the provider's own `email_verified`, which an unread UserInfo may contain.
    is_email_trusted = provider.trusts_emails and not user_info_problem
    trusted_claims = {"email_verified": True, **claims} if is_email_trusted else claims
    problems = [f"UserInfo was not read, because {user_info_problem}."] if user_info_problem else []

    name = get_claim(trusted_claims, provider.username_claim)
    if not (isinstance(name, str) and 0 < len(name) <= NAME_LENGTH_MAX and name.isprintable()):
        missing = "verified email" if provider.username_claim == "email" else f"usable '{provider.username_claim}'"
        reasons = [*problems, *_explain_absence(provider.username_claim, trusted_claims), _describe_claims(claims)]
        remedy = "An admin can identify users by another claim with --username-claim."
        raise IdTokenRefused(" ".join((f"it has no {missing}.", *reasons, remedy)))

    grants = tuple(mapping.grant for mapping in provider.mappings if mapping.matches_claims(trusted_claims))
    if not grants:
        cause = "no role mapping matches your claims." if provider.mappings else "the cluster has no role mappings."
        problems.insert(0, cause)
        for claim_name in sorted({mapping.claim for mapping in provider.mappings}):
            problems += _explain_absence(claim_name, trusted_claims)
        problems += [_describe_claims(claims), "An admin can grant a role with 'swarmlet auth oidc map'."]
    return Principal(f"oidc:{name}", grants, expires_at, missing_roles_reason=" ".join(problems))


def _explain_absence(name: str, claims: Claims) -> Iterator[str]:
    """Yield the reason why a claim has no value, if it has none."""
    if name == "email" and claims.get("email") and not has_verified_email(claims):
        if "email_verified" in claims:
            yield "Your email does not count until you verify it at the provider."
        else:
            yield "The provider sends no email_verified: if users cannot choose their address, set --trust-emails."
    elif get_claim(claims, name) is None:
        yield f"The provider sent no '{name}': check the client's scopes there, and --scope."


def _describe_claims(claims: Claims) -> str:
    """Describe the claims about a user in one sentence. JSON escapes their control characters."""
    entries = []
    for name, value in sorted(claims.items()):
        if name not in HIDDEN_CLAIMS:
            escaped_name = json.dumps(name).strip('"')
            entries.append(_shorten(f"{escaped_name}={json.dumps(value)}", VALUE_CHARS_MAX))
    return f"Received claims: {_shorten(', '.join(entries), DESCRIPTION_CHARS_MAX)}."


def _shorten(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else text[:chars_max] + "…"
