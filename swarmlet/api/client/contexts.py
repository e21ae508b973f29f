"""Contexts: the saved addresses and credential of each cluster, and the choice of one for a command.

Precedence: `--context`, then `SWARMLET_ADDR` or `SWARMLET_CONTEXT`, then the current context, then the local agent.
A context's credential goes only to its own addresses, and credentials from the environment never go to a context's.
Only its owner may read the file. It changes under a lock, because a refresh token may be valid for a single use.
"""

import base64
import fcntl
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import ValidationError

from swarmlet._util.atomic_file import write_atomically
from swarmlet.api.schema import Schema
from swarmlet.errors import Failed, SwarmletError
from swarmlet.model.oidc import OidcClient

CONTEXT_VARIABLE = "SWARMLET_CONTEXT"
LOCAL = "local"
"""Stands for the agent on this host."""
RENEWED_AFTER = 0.75
"""Of an ID token's life."""


class SavedLogin(Schema):
    client: OidcClient
    """As at the login: the refresh token goes to no provider that the cluster names later."""
    id_token: str
    refresh_token: str
    received_at: float
    lifetime_s: float

    @classmethod
    def received(cls, client: OidcClient, id_token: str, refresh_token: str) -> "SavedLogin":
        """The token's life counts from now, so this host's clock need not agree with the provider's."""
        try:
            claims = json.loads(base64.urlsafe_b64decode(id_token.split(".")[1] + "=="))
            lifetime_s = float(claims["exp"] - claims["iat"])
        except (ValueError, LookupError, TypeError) as error:
            raise Failed("BadIdToken", f"{client.issuer} has sent no signed ID token with iat and exp") from error
        return cls(
            client=client,
            id_token=id_token,
            refresh_token=refresh_token,
            received_at=time.time(),
            lifetime_s=lifetime_s,
        )

    def has_lived(self, part: float) -> bool:
        return time.time() >= self.received_at + part * self.lifetime_s


class SavedContext(Schema):
    addresses: tuple[str, ...]
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    token: str | None = None
    login: SavedLogin | None = None


class SavedContexts(Schema):
    current: str = LOCAL
    contexts: dict[str, SavedContext]

    def named(self, name: str) -> SavedContext:
        if name not in self.contexts:
            raise Failed("NoSuchContext", f"no context is called {name!r}: see 'swarmlet context ls'")
        return self.contexts[name]


def read_contexts() -> SavedContexts:
    """Raises `Failed`."""
    path = contexts_path()
    try:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            if found.st_mode & 0o077 or found.st_uid != os.geteuid():
                told = f"{path} holds credentials, so it must be yours and closed to others: chmod 600 {path}"
                raise Failed("OpenContexts", told)
            return SavedContexts.model_validate_json(file.read())
    except FileNotFoundError:
        return SavedContexts(contexts={})
    except ValidationError as error:
        raise Failed("BadContexts", f"{path}: {error.errors()[0]['msg']}: mend the file or delete it") from None


@contextmanager
def changing_contexts() -> Iterator[SavedContexts]:
    """They are saved when the block ends well."""
    path = contexts_path()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with os.fdopen(os.open(path.with_suffix(".lock"), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield (saved := read_contexts())
        write_atomically(path, saved.model_dump_json(indent=2, exclude_none=True).encode() + b"\n")


def present_token(name: str, context: SavedContext) -> str | None:
    """For the next request. A login is refreshed when that is due, in the file and in `context`. Raises `Failed`."""
    if context.login is None:
        return context.token
    if context.login.refresh_token and context.login.has_lived(RENEWED_AFTER):
        with changing_contexts() as saved:
            latest = saved.named(name)
            if latest.login is None or latest.addresses != context.addresses:
                raise Failed("LoginEnded", f"the context {name!r} has changed meanwhile: run the command again")
            if latest.login.has_lived(RENEWED_AFTER):
                latest.login = _refreshed(latest.login)
            context.login = latest.login
    return context.login.id_token


def _refreshed(login: SavedLogin) -> SavedLogin:
    import asyncio

    from swarmlet.api.oidc.device_flow import refresh

    try:
        issued = asyncio.run(refresh(login.client, login.refresh_token))
    except SwarmletError as error:
        if not login.has_lived(1):
            return login  # the provider may be back before the token ends
        raise Failed("LoginEnded", f"your login can't be renewed ({error}): run 'swarmlet auth login'") from error
    return SavedLogin.received(login.client, issued.id_token, issued.refresh_token)


def contexts_path() -> Path:
    home = os.environ.get("XDG_CONFIG_HOME") or Path(os.environ.get("HOME", "/"), ".config")
    return Path(home, "swarmlet", "contexts.json")


def chosen_context(named: str | None) -> str | None:
    """None where no context applies. Raises `Failed` where the environment says two things."""
    if named is not None:
        return named
    name = os.environ.get(CONTEXT_VARIABLE) or None
    if name is None and not os.environ.get("SWARMLET_ADDR") and os.access(contexts_path(), os.F_OK):
        name = None if (current := read_contexts().current) == LOCAL else current
    for variable in ("SWARMLET_ADDR", "SWARMLET_TOKEN", "SWARMLET_CERT_FILE"):
        if name is not None and os.environ.get(variable):
            told = f"{variable} is set, and so is the context {name!r}: unset one, or decide by --context"
            raise Failed("AmbiguousContext", told)
    return name
