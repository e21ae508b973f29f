"""How this host reaches a registry. The agent reads Podman's own files, so that nothing is set up twice.

Sources: containers-auth.json(5), containers-certs.d(5), containers-registries.conf(5). Credential helpers, mirrors and
client certificates are not used.
"""

import json
import os
import ssl
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from swarmlet.images.signing.signatures import ImageUnverified
from swarmlet.model.image_reference import DOCKER_HUB, ImageReference

DOCKER_HUB_LOGIN = "https://index.docker.io/v1/"
"""As `docker login` calls it."""


class RegistryAccess(Struct, frozen=True):
    tls: ssl.SSLContext | None
    """None: the host calls it insecure, so any certificate will do, and plain HTTP."""
    login_base64: str
    """`USER:PASSWORD`; empty: none."""

    def __repr__(self) -> str:
        return "RegistryAccess(…)"


def access_to(image: ImageReference) -> RegistryAccess:
    """Blocks. Raises `ImageUnverified`."""
    try:
        return RegistryAccess(None if _is_insecure(image) else _tls(image.registry), _login(image))
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ImageUnverified(f"this node can't read its auth.json, registries.conf or certs.d: {error}") from error


def _folders() -> list[Path]:
    return [Path.home() / ".config/containers", Path("/etc/containers")]


def _readable(*paths: Path | str) -> list[Path]:
    return [Path(each) for each in paths if each and os.access(each, os.R_OK)]


@lru_cache(32)
def _parsed(text: str) -> dict[str, Any]:
    return tomllib.loads(text)


def registries_conf() -> list[dict[str, Any]]:
    """The file and its drop-ins; later ones win. Blocks. Raises `OSError` and `ValueError`."""
    main = _readable(
        os.environ.get("CONTAINERS_REGISTRIES_CONF", ""), *(each / "registries.conf" for each in _folders())
    )
    drop_ins = (sorted(each.glob("registries.conf.d/*.conf")) for each in _readable(*reversed(_folders())))
    files = [*main[:1], *(file for some in drop_ins for file in some)]
    return [_parsed(file.read_text()) for file in files]


def _is_insecure(image: ImageReference) -> bool:
    entries = (entry for each in registries_conf() for entry in each.get("registry", ()))
    by_prefix = {entry.get("prefix") or entry.get("location", ""): entry.get("insecure") for entry in entries}
    return by_prefix.get(max(filter(image.is_within, by_prefix), key=len, default=None)) is True


def _tls(registry: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    for folder in _readable(*(each / "certs.d" / registry for each in _folders())):
        for authority in folder.glob("*.crt"):
            context.load_verify_locations(authority)
    return context


def _login(image: ImageReference) -> str:
    runtime = os.environ.get("XDG_RUNTIME_DIR", f"/run/user/{os.geteuid()}")
    for file in _readable(
        os.environ.get("REGISTRY_AUTH_FILE", ""),
        f"{runtime}/containers/auth.json",
        f"/run/containers/{os.geteuid()}/auth.json",
        Path.home() / ".config/containers/auth.json",
        Path.home() / ".docker/config.json",
    ):
        written = json.loads(file.read_text()).get("auths", {})
        logins = {DOCKER_HUB if scope == DOCKER_HUB_LOGIN else scope: each for scope, each in written.items()}
        if scope := max(filter(image.is_within, logins), key=len, default=""):
            return str(logins[scope].get("auth", ""))
    return ""
