"""Read registry credentials and TLS settings from Podman's files, so that they are configured only once.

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
"""The key under which `docker login` stores Docker Hub credentials."""


class RegistryAccess(Struct, frozen=True):
    """The TLS settings and credentials for one registry."""

    tls: ssl.SSLContext | None
    """None if the host marks the registry as insecure, which allows any certificate and plain HTTP."""
    login_base64: str
    """Base64 of `USER:PASSWORD`, or empty for anonymous access."""

    def __repr__(self) -> str:
        return "RegistryAccess(…)"


def load_registry_access(image: ImageReference) -> RegistryAccess:
    """Load this host's TLS settings and credentials for an image's registry. Blocks; raises `ImageUnverified`."""
    try:
        return RegistryAccess(None if _is_insecure(image) else _tls(image.registry), _login(image))
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ImageUnverified(f"this node can't read its auth.json, registries.conf or certs.d: {error}") from error


def _folders() -> list[Path]:
    return [Path.home() / ".config/containers", Path("/etc/containers")]


def _readable(*paths: Path | str) -> list[Path]:
    return [Path(path) for path in paths if path and os.access(path, os.R_OK)]


@lru_cache(32)
def _parsed(text: str) -> dict[str, Any]:
    return tomllib.loads(text)


def load_registries_conf() -> list[dict[str, Any]]:
    """Load registries.conf and its drop-ins; later entries win. Blocks; raises `OSError` and `ValueError`."""
    main = _readable(
        os.environ.get("CONTAINERS_REGISTRIES_CONF", ""), *(directory / "registries.conf" for directory in _folders())
    )
    drop_ins = (sorted(directory.glob("registries.conf.d/*.conf")) for directory in _readable(*reversed(_folders())))
    files = [*main[:1], *(file for group in drop_ins for file in group)]
    return [_parsed(file.read_text()) for file in files]


def _is_insecure(image: ImageReference) -> bool:
    entries = (entry for conf in load_registries_conf() for entry in conf.get("registry", ()))
    by_prefix = {entry.get("prefix") or entry.get("location", ""): entry.get("insecure") for entry in entries}
    return by_prefix.get(max(filter(image.is_within, by_prefix), key=len, default=None)) is True


def _tls(registry: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    for folder in _readable(*(directory / "certs.d" / registry for directory in _folders())):
        for ca_file in folder.glob("*.crt"):
            context.load_verify_locations(ca_file)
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
        auths = json.loads(file.read_text()).get("auths", {})
        logins = {DOCKER_HUB if scope == DOCKER_HUB_LOGIN else scope: entry for scope, entry in auths.items()}
        if scope := max(filter(image.is_within, logins), key=len, default=""):
            return str(logins[scope].get("auth", ""))
    return ""
