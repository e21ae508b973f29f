"""Token formats. Every CLI command imports this module, so it avoids the modules that create and verify tokens."""

import re

API_TOKEN_PREFIX = "swapi_"
JOIN_TOKEN_PREFIX = "swjoin"
API_TOKEN_PATTERN = API_TOKEN_PREFIX + "[0-9a-f]{64}(_[0-9a-f]{64})?"
ISSUED_TOKEN = re.compile(API_TOKEN_PREFIX + r"(?:[^_]+_(?P<pin>[0-9a-f]+)|.*)|[\w-]+\.[\w-]+\.[\w-]+")
"""Matches tokens from the cluster (`features.access.schema.credentials`) or an identity provider.

Truncated tokens match too, because they are still secret.
"""


def describe_invalid_api_token(text: str) -> str:
    """Describe why a string cannot be an API token, or return an empty string if it may be one.

    The token in `api.token_file` may be any printable word.
    """
    if text.startswith(JOIN_TOKEN_PREFIX):
        return "a join token, which is for hosts"
    if text.startswith(API_TOKEN_PREFIX) and not re.fullmatch(API_TOKEN_PATTERN, text):
        return "a truncated or corrupted token"
    return "" if re.fullmatch(r"[!-~]+", text) else "no token"
