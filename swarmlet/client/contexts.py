"""Client contexts: the saved addresses and credential of each cluster, and the selection of a context.

Precedence: `--context`, then `SWARMLET_ADDR` or `SWARMLET_CONTEXT`, then the current context, then the local agent. A
context's credential is sent only to its own addresses, and credentials from the environment never are. The file is
readable only by its owner and is updated under a lock, because a refresh token may be single-use.
"""

import fcntl
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import ValidationError

from swarmlet._util.atomic_file import write_atomically
from swarmlet.api.oidc.tokens import IssuedTokens, join_bearer_token
from swarmlet.api.schema import ApiModel
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.model.oidc import OidcClient

CONTEXT_VARIABLE = "SWARMLET_CONTEXT"
LOCAL = "local"
"""The context name that means the agent on this host."""
REFRESH_AT_FRACTION = 0.75
"""The fraction of the tokens' lifetime after which they are refreshed."""


class SavedLogin(ApiModel):
    """The tokens of an OIDC login."""

    client: OidcClient
    """The provider at login time. The refresh token is never sent to a provider configured later."""
    id_token: str
    access_token: str = ""
    refresh_token: str
    received_at: float
    lifetime_s: float

    @classmethod
    def from_tokens(cls, client: OidcClient, tokens: IssuedTokens) -> "SavedLogin":
        """Create a login from fresh tokens."""
        return cls.from_sources(tokens, client=client, received_at=time.time())

    @property
    def bearer_token(self) -> str:
        """The token that is sent to the cluster."""
        return join_bearer_token(self.id_token, self.access_token)

    def is_past_lifetime_fraction(self, fraction: float) -> bool:
        """Return True if the given fraction of the tokens' lifetime has elapsed."""
        return time.time() >= self.received_at + fraction * self.lifetime_s


class SavedContext(ApiModel):
    """The addresses and credential of one cluster."""

    addresses: tuple[str, ...]
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    token: str | None = None
    login: SavedLogin | None = None


class SavedContexts(ApiModel):
    """The contents of the contexts file."""

    current: str = LOCAL
    contexts: dict[str, SavedContext]

    def get_context(self, name: str) -> SavedContext:
        """Return the context with this name. Raises `ActionFailed` if there is none."""
        if name not in self.contexts:
            raise ActionFailed("NoSuchContext", f"context {name!r} not found: see 'swarmlet context ls'")
        return self.contexts[name]


def check_context_name(name: str) -> None:
    """Raise `ActionFailed` unless a context may have this name."""
    if not re.fullmatch(r"[\w.@-]{1,63}", name, re.ASCII):
        raise ActionFailed("BadContext", f"{name!r} is not a valid context name: use letters, digits, '.', '_' and '-'")


def read_contexts() -> SavedContexts:
    """Read the contexts file. Raises `ActionFailed` if it is invalid or accessible to other users."""
    path = contexts_path()
    try:
        with path.open("rb") as file:
            stat = os.fstat(file.fileno())
            is_open_to_others = stat.st_mode & 0o077 != 0
            if is_open_to_others or stat.st_uid != os.geteuid():
                message = f"{path} holds credentials, so it must be owned by you and private: chmod 600 {path}"
                raise ActionFailed("InsecureContexts", message)
            return SavedContexts.model_validate_json(file.read())
    except FileNotFoundError:
        return SavedContexts(contexts={})
    except ValidationError as error:
        raise ActionFailed("BadContexts", f"{path}: {error.errors()[0]['msg']}: fix the file or delete it") from None


@contextmanager
def edit_contexts() -> Iterator[SavedContexts]:
    """Yield the contexts for editing under a lock, and save them if the block succeeds."""
    path = contexts_path()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with os.fdopen(os.open(path.with_suffix(".lock"), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        saved = read_contexts()
        yield saved
        write_atomically(path, saved.model_dump_json(indent=2, exclude_none=True).encode() + b"\n")


def get_bearer_token(name: str, context: SavedContext) -> str | None:
    """Return the bearer token for the next request, refreshing an OIDC login if due.

    A refresh updates both the file and `context`. Raises `ActionFailed`.
    """
    if context.login is None:
        return context.token
    if context.login.refresh_token and context.login.is_past_lifetime_fraction(REFRESH_AT_FRACTION):
        # Read the file again under its lock: another command may already have used the single-use refresh token.
        with edit_contexts() as saved:
            latest = saved.get_context(name)
            if latest.login is None or latest.addresses != context.addresses:
                raise ActionFailed(
                    "LoginEnded", f"the context {name!r} was modified concurrently: run the command again"
                )
            if latest.login.is_past_lifetime_fraction(REFRESH_AT_FRACTION):  # no other command has refreshed it
                latest.login = _refresh_login(latest.login)
            context.login = latest.login
    return context.login.bearer_token


def _refresh_login(login: SavedLogin) -> SavedLogin:
    """Exchange the refresh token for new tokens. If that fails, keep the old login for as long as it is valid."""
    import asyncio

    from swarmlet.api.oidc.device_flow import refresh
    from swarmlet.outbound.rules import OutboundRules

    try:
        outbound = OutboundRules.for_cli(os.environ)
        issued = asyncio.run(refresh(outbound, login.client, login.refresh_token, login.id_token))
    except SwarmletError as error:
        has_expired = login.is_past_lifetime_fraction(1)
        if not has_expired:
            return login  # the provider may recover before the token expires
        raise ActionFailed("LoginEnded", f"your login can't be renewed ({error}): run 'swarmlet auth login'") from error
    return SavedLogin.from_tokens(login.client, issued)


def contexts_path() -> Path:
    """Return the path of the contexts file."""
    home = os.environ.get("XDG_CONFIG_HOME") or Path(os.environ.get("HOME", "/"), ".config")
    return Path(home, "swarmlet", "contexts.json")


def select_context(requested_name: str | None) -> str | None:
    """Return the name of the context to use, or None. Raises `ActionFailed` if environment variables conflict."""
    if requested_name is not None:
        return requested_name
    name = os.environ.get(CONTEXT_VARIABLE) or None
    if name is None and not os.environ.get("SWARMLET_ADDR") and os.access(contexts_path(), os.F_OK):
        current = read_contexts().current
        name = None if current == LOCAL else current

    # A context has its own addresses and credential, so combining it with these variables is ambiguous.
    for variable in ("SWARMLET_ADDR", "SWARMLET_TOKEN", "SWARMLET_CERT_FILE"):
        if name is not None and os.environ.get(variable):
            message = f"both {variable} and the context {name!r} are set: unset one, or pass --context"
            raise ActionFailed("AmbiguousContext", message)
    return name
