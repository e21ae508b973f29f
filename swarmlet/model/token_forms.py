"""What tokens look like. Every command loads this, so it imports none of the modules that make and check them."""

import re

API_TOKEN_PREFIX, JOIN_TOKEN_PREFIX = "swapi_", "swjoin"
WHOLE_API_TOKEN = API_TOKEN_PREFIX + "[0-9a-f]{64}(_[0-9a-f]{64})?"
ISSUED_TOKEN = re.compile(API_TOKEN_PREFIX + r"(?:[^_]+_(?P<pin>[0-9a-f]+)|.*)|[\w-]+\.[\w-]+\.[\w-]+")
"""By the cluster (`api.schema.access`), or by an identity provider. A cut one matches, too: it is still a secret."""


def mistaken_for_api_token(text: str) -> str:
    """What the text is instead; empty if it may be a token. That of `api.token_file` may be any word."""
    if text.startswith(JOIN_TOKEN_PREFIX):
        return "a join token, which is for hosts"
    if text.startswith(API_TOKEN_PREFIX) and not re.fullmatch(WHOLE_API_TOKEN, text):
        return "a token that is cut or changed"
    return "" if re.fullmatch(r"[!-~]+", text) else "no token"
