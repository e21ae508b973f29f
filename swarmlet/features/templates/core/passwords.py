"""The recognition of passwords by their names and forms, to ask for unset ones and to point out fixed ones.

This can miss a password with an unusual name. Generated values do not depend on it.
"""

import re

from swarmlet.model.redaction import has_credentials

_KEY = r"(?:secret|encryption|master|app)_?key(?:_base)?"
_PASSWORD = rf"(?:password|passwd|passphrase|(?<![a-z])pass|pwd|secret|salt|{_KEY})"
_PASSWORD_NAME = re.compile(rf"(?i){_PASSWORD}$|^SERVICE_[A-Z]*(PASS|SECRET)")
"""The second form is a generator that Coolify does not have."""
_TOKEN_NAME = re.compile(r"(?i)(token|api_?key|access_?key)$")
_OTHER_PARTY = re.compile(
    r"(?i)smtp|mail|imap|client_?secret|oauth|oidc|openid|saml|ldap|proxy|aws|s3|azure|google|github|stripe|captcha"
)
"""Matches the name of a credential for an optional account elsewhere, which protects nothing of the application's."""
_ASSIGNMENT = re.compile(rf"(?im)^[ \t\"'-]*[\w.-]{{0,64}}{_PASSWORD}[\"']?[ \t]*[:=][ \t]*[\"']?([^\s\"',]*)")
_NO_PASSWORD = re.compile(r"(?i:true|false|yes|no|on|off|null|none)|[01]|/.*|.*\$[{(]?[A-Z_].*")
"""Matches a switch, a path, or a value from a variable. `${lowerCase}` is more likely a misspelt generator."""


def is_own_password(name: str) -> bool:
    """Return whether a variable seems to hold a password or key that protects the application."""
    return bool(_PASSWORD_NAME.search(name)) and not _OTHER_PARTY.search(name)


def is_fixed_password(name: str, value: str) -> bool:
    """Return whether an environment variable seems to have a password that anyone can read in the template.

    In `value`, stored variables appear as `${NAME}`.
    """
    is_credential = _PASSWORD_NAME.search(name) or _TOKEN_NAME.search(name)
    if is_credential and value and not _NO_PASSWORD.fullmatch(value):
        return True
    return has_fixed_password(value)


def has_fixed_password(text: str) -> bool:
    """Return whether a command, URL or file seems to contain a password. Stored variables appear as `${NAME}`."""
    if any(value and not _NO_PASSWORD.fullmatch(value) for value in _ASSIGNMENT.findall(text)):
        return True
    # A shell's variable is no password either.
    return has_credentials(re.sub(r"\$\{?(\w+)\}?", r"${\1}", text))
