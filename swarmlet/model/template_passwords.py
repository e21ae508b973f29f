"""The recognition of passwords, keys and tokens in a template, by their names and by their forms.

Texts are Compose text (see `features.templates.core.variables`). A credential of another party, such as a mail
server's, protects nothing of the application's, and is told apart by its name.
A password with an unusual name and an ordinary value is missed.
"""

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

_PASSWORD = r"(?:password|passwd|passphrase|requirepass|rootpass|adminpass|(?<![a-z])(?:pass|pw|pwd|psk)|secret|salt)"
_OWN_KEY = (
    r"(?:secret|encryption|enc|master|app|signing|session|cookie|jwt|creds|admin|auth)[_-]?(?:key|iv)(?:[_-]?base)?"
)
_TOKEN = r"(?:tokens?|api[_-]?keys?|(?<![a-z])keys?|access[_-]?code|(?<![a-z])pin|pepper)"
_PASSWORD_NAME = re.compile(
    rf"(?i)(?:{_PASSWORD}|{_OWN_KEY})(?:[_-]?(?:[0-9]{{1,2}}|hash|admin|root))?$|^SERVICE_[A-Z]*(PASS|SECRET)"
)
"""The second form is a generator that Coolify does not have."""
_TOKEN_NAME = re.compile(rf"(?i){_TOKEN}$")
_NO_SECRET_NAME = re.compile(
    r"(?i)public|publishable|site_?key|license|(?<!secret_)access_?key$|(prefix|cache|sort|primary|partition|ssh)_key"
    r"|(^|[_-])(min|max|num|allow|enable|disable|show|require|use|skip|reset|random|no|ask)[_-](?!.*secret)"
    r"|_(tls|ssl)_key$|per_token$"
)
"""Matches the name of a switch, a number, or a key that is no secret."""
_VENDOR = re.compile(
    r"(?i)aws|azure|google|github|stripe|captcha|discord|facebook|slack|telegram|twilio|twitter|^x_api|plaid|workos"
    r"|lemonsqueezy|docker_hub|cloudflare|spaces|backblaze|linode|wasabi|openai|anthropic|claude|openrouter|assistants"
)
_PROTOCOL = re.compile(r"(?i)smtp|mail|imap|client_?secret|oauth|oidc|openid|saml|ldap|proxy|s3")
"""Matches a protocol in which an application is usually the client of another party."""
_GUARD = re.compile(
    r"(?i)admin|root|superuser|master|cookie|session|jwt|encryption|dashboard|(?<![a-z])(web|ui)(?![a-z])"
)
"""Matches a name that guards the application, whichever protocol it mentions."""
_GENERIC_WORDS = frozenset({
    "access", "admin", "api", "apikey", "app", "auth", "basic", "bearer", "code", "dashboard", "http", "internal",
    "key", "keys", "master", "pin", "root", "secret", "server", "shared", "token", "tokens", "ui", "web",
})  # fmt: skip
_NO_PASSWORD = re.compile(
    r"(?i:true|false|yes|no|on|off|null|none|undefined|disabled)|[01]|[/~\[{|>%!*&].*|\w+://.*|\./.*"
    r"|(env|file):.*|(os\.environ|process\.env).*|\$(?!\{[a-z]).*|.*\$\{[A-Z_].*",
    re.DOTALL,
)
"""Matches a switch, a path, or a value from elsewhere. `${lowerCase}` is more likely a misspelt generator."""

_NAME = rf"(?P<name>(?i:[\w.-]{{0,64}}?(?:{_PASSWORD}|{_OWN_KEY}|{_TOKEN})))"
_VALUE = r"""(?:"(?P<double>[^"\n\x1f]{0,1024})"|'(?P<single>[^'\n\x1f]{0,1024})'|(?P<bare>[^\s"',;&<\\]{1,1024}))"""
_SETTINGS = (
    re.compile(rf"""(?<![\w.$/{{-]){_NAME}(?:["'][ \t]*:|:|["']?[ \t]*=>?(?!=))[ \t]*{_VALUE}"""),
    re.compile(rf"(?<![\w.$/{{-]){_NAME}[ \t]?=[ \t]?(?P<bare>)(?=[\n\x1f]|$| -)"),
    re.compile(rf"(?<![\w-])(?=--|requirepass){_NAME}(?:[ \t]+|\x1f)(?!-){_VALUE}"),
    re.compile(rf"(?<![\w-])(?=--|requirepass){_NAME}[ \x1f](?P<bare>)(?=\x1f|$| -)"),
    re.compile(rf"(?<=<){_NAME}>(?P<bare>[^\s<]{{1,1024}})(?=</)"),
    re.compile(r"(?P<name>(?i:identified by|(?<![\w-])password))[ \t]+'(?P<single>[^'\n\x1f]{1,1024})'"),
)
"""An assignment and an option, each also without a value, an XML element, and SQL. `\\x1f` separates arguments."""
_URL = re.compile(
    r"(?:://[^/\s:@]{0,200}|(?<![\w/:])\w{1,64}(?=:\S{1,200}@tcp\()):(?P<bare>[^/\s@]{1,1024})@(?P<host>[\w.-]*)"
)
EMPTY_IN_URL = re.compile(r"://[^/\s:@]{0,200}:@")
_LOGIN = re.compile(r"[\w.@-]{1,100}[:/](?P<bare>[^\s/:,]+)")
_HASH = re.compile(r"\$\$(?:2[abxy]|argon2\w{1,2}|apr1|pbkdf2[\w-]*|[156y])\$\$[\w./+=,$-]{20,300}")
_PLACEHOLDER = re.compile(r"(?i)[\w.-]*(change[_-]?(me|this|it)|(super|top|my|your)[_-]?(secret|passw))[\w!.-]*")
_RANDOM = re.compile(
    r"(?=.*[0-9])(?=.*[a-f])[0-9a-f]{32,}|(?=.*[0-9])(?=.*[a-z])(?=.*[A-Z])[A-Za-z0-9+_][\w+/-]{23,}={0,2}"
)
SIGNED_TOKEN = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+")
_IDENTIFIER_NAME = re.compile(r"(?i)(id|name|user|email|host|domain|url|version|commit|sha\d*|model|db|database)$")
_COMMENT = re.compile(r"(?m)<!--(?s:.{0,10000}?)-->|^[ \t]*(?:#|//|-- |;)[^\n\x1f]*")
_DEFAULT_LOGIN = re.compile(
    r"(?i)\b(default|initial) ((admin|users?|login|id|web) ){0,2}(credentials?|logins?|password|pass)\b"
)


class Form(Enum):
    """The way in which a text holds a password."""

    PLAIN = auto()
    URL = auto()
    OPAQUE = auto()
    """A hash, a signed token, or a value of unknown purpose. No random value can take its place."""


class Occurrence(NamedTuple):
    """A password's place in a text."""

    start: int
    end: int
    name: str
    """The name of its variable, key or option. For a URL, the host."""
    form: Form = Form.PLAIN


def is_own_password(name: str, program: str = "") -> bool:
    """Return whether a variable seems to hold a password or key that protects the application.

    `program` names the image that gets the variable, which is no other party even if it is a mail or LDAP server.
    """
    return bool(_PASSWORD_NAME.search(name)) and not _NO_SECRET_NAME.search(name) and is_own(name, program)


def is_own_token(name: str, program: str) -> bool:
    """Return whether a variable holds a token or login of the application itself, like `ADMIN_TOKEN` or `UI_AUTH`.

    Most empty tokens are for some other party's API, so any unknown word in the name is taken to name that party.
    """
    *words, last_word = name.lower().strip("_").split("_")
    is_login = last_word == "auth" and bool(words) and words[-1] in ("ui", "web", "basic", "http", "admin")
    has_only_own_words = all(word in _GENERIC_WORDS or (len(word) > 2 and word in program) for word in words)
    is_token = bool(_TOKEN_NAME.search(name)) and (has_only_own_words or "admin" in words)
    return (is_login or is_token) and not _NO_SECRET_NAME.search(name)


def is_own(name: str, program: str) -> bool:
    """Return whether a credential's name does not point to an account with another party."""
    parties = _VENDOR.findall(name)
    if not _GUARD.search(name):
        parties += _PROTOCOL.findall(name)
    return all(party.lower() in program for party in parties)


def documents_default_login(description: str, *files: str) -> bool:
    """Return whether a template's description or comments tell of a login that its image brings along."""
    comments = re.findall(r"(?m)(?:^|\s)#.*", "\n".join(files))
    return any(map(_DEFAULT_LOGIN.search, [description, *comments]))


def name_program(image: str) -> str:
    """Return the last part of an image's name, such as `postgres`."""
    return re.split("[:@]", image.lower().rpartition("/")[2])[0]


def is_literal(value: str) -> bool:
    """Return whether a setting's value is a password itself, and no switch or reference. It is not Compose text."""
    return bool(value) and not _NO_PASSWORD.fullmatch(value)


def find_in_variable(name: str, value: str) -> Iterator[Occurrence]:
    """Yield the places in an environment variable's value that may hold a password."""
    is_credential = _PASSWORD_NAME.search(name) or _TOKEN_NAME.search(name)
    if SIGNED_TOKEN.fullmatch(value):
        yield Occurrence(0, len(value), name, Form.OPAQUE)
    elif is_credential and value and "://" not in value and not _NO_SECRET_NAME.search(name):
        yield Occurrence(0, len(value), name, Form.OPAQUE if _HASH.search(value) else Form.PLAIN)
    elif re.search(r"(?i)(auth|credentials?|login)$", name) and (login := _LOGIN.fullmatch(value)):
        yield Occurrence(*login.span("bare"), name)
    elif _PLACEHOLDER.fullmatch(value) or _RANDOM.fullmatch(value):
        if not _IDENTIFIER_NAME.search(name) and not _NO_SECRET_NAME.search(name):
            yield Occurrence(0, len(value), name, Form.OPAQUE)
    else:
        yield from find_in_text(value)


def find_in_text(text: str, *, is_code: bool = False, is_command: bool = False) -> Iterator[Occurrence]:
    """Yield the places in a command or file that may hold a password. They can overlap.

    In source code, a value without quotes is an expression. In a file, most empty values belong to unused features.
    """
    text = _COMMENT.sub(lambda comment: " " * len(comment[0]), text)
    declared_names = set(re.findall(r"\b(?:const|let|var) (\w+)", text))
    for match in _HASH.finditer(text):
        yield Occurrence(*match.span(), "password_hash", Form.OPAQUE)
    for match in _URL.finditer(text):
        yield Occurrence(*match.span("bare"), match["host"], Form.URL)
    for pattern in _SETTINGS:
        for match in pattern.finditer(text):
            name = match["name"]
            quoting = match.lastgroup or ""
            value = match[quoting]
            is_expression = "(" in value or (quoting == "bare" and (is_code or value in declared_names))
            # In a file, `key` is mostly a word for the name of something.
            is_ambiguous = re.search(r"(?i)(?<![a-z])(keys?|tokens)$", name) and not _PASSWORD_NAME.search(name)
            is_unused = not value and not (is_command or _GUARD.search(name))
            if not (is_expression or is_ambiguous or is_unused or _NO_SECRET_NAME.search(name)):
                form = Form.OPAQUE if SIGNED_TOKEN.fullmatch(value) else Form.PLAIN
                yield Occurrence(*match.span(quoting), name, form)
