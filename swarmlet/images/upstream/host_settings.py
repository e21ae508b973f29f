"""Read mirrors, credentials and TLS settings from Podman's files, so that they are configured only once.

Sources: containers-auth.json(5), containers-certs.d(5), containers-registries.conf(5). Credential helpers are not used.
"""

import json
import os
import ssl
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.images.upstream.errors import UpstreamError
from swarmlet.images.upstream.short_names import expand_short_name, parse_remote_name
from swarmlet.model.image_reference import DOCKER_HUB, ImageReference

DOCKER_HUB_LOGIN = "https://index.docker.io/v1/"
"""The key under which `docker login` stores Docker Hub credentials."""


class RegistrySource(Struct, frozen=True):
    """One location of a repository, in its registry or in a mirror, with the host's settings for it."""

    location: ImageReference
    tls: ssl.SSLContext | None
    """None if the host marks the registry as insecure, which allows any certificate and plain HTTP."""
    login_base64: str
    """Base64 of `USER:PASSWORD`, or empty for anonymous access."""

    def __repr__(self) -> str:
        return f"RegistrySource({self.location.repository})"


def load_sources(image: ImageReference) -> list[RegistrySource]:
    """Load an image's locations in the order to try them: its mirrors, then its registry.

    Blocks. Raises `UpstreamError` if the host blocks the registry or its files are invalid.
    """
    try:
        prefix, entry = _find_registry_entry(image)
        if entry.get("blocked"):
            raise UpstreamError(f"{image.registry} is blocked in this node's registries.conf")
        excluded = "tag-only" if image.digest else "digest-only"
        mirrors = entry.get("mirror", ()) if image.digest or not entry.get("mirror-by-digest-only") else ()
        usable = [mirror for mirror in mirrors if mirror.get("pull-from-mirror") != excluded]
        return [_build_source(image, prefix, settings) for settings in (*usable, entry)]
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise UpstreamError(f"this node can't read its auth.json, registries.conf or certs.d: {error}") from error


def load_candidates(image: ImageReference) -> list[ImageReference]:
    """Load the upstream images that a short name can mean on this host, in order. Blocks; raises `UpstreamError`."""
    try:
        names = expand_short_name(image.path, load_registries_conf())
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise UpstreamError(f"this node can't read its registries.conf: {error}") from error
    parsed = filter(None, map(parse_remote_name, names))
    return [replace(full, tag=image.tag, digest=image.digest) for full in parsed if full.registry]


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


def _find_registry_entry(image: ImageReference) -> tuple[str, dict[str, Any]]:
    """Return the `[[registry]]` table with the longest matching prefix, and the part of the name that it matches."""
    entries = (entry for conf in load_registries_conf() for entry in conf.get("registry", ()))
    by_prefix = {entry.get("prefix") or entry.get("location", ""): entry for entry in entries}
    for prefix in sorted(by_prefix, key=len, reverse=True):
        if image.is_within(prefix):
            return prefix, by_prefix[prefix]
        if prefix.startswith("*.") and image.registry.endswith(prefix[1:]):
            return image.registry, by_prefix[prefix]
    return image.registry, {}


def _build_source(image: ImageReference, prefix: str, settings: dict[str, Any]) -> RegistrySource:
    name = (settings.get("location") or prefix) + image.repository.removeprefix(prefix)
    location = ImageReference.parse(name)
    if location is None or not location.registry:
        raise ValueError(f"{name} is not a repository")
    tls = None if settings.get("insecure") is True else _tls(location.registry)
    return RegistrySource(location, tls, _login(location))


def _tls(registry: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    for folder in _readable(*(directory / "certs.d" / registry for directory in _folders())):
        for ca_file in folder.glob("*.crt"):
            context.load_verify_locations(ca_file)
        for certificate in folder.glob("*.cert"):
            key = certificate.with_suffix(".key")
            context.load_cert_chain(certificate, key, password="")  # nosec B106 # no prompt
    return context


def has_credential_helper(registry: str) -> bool:
    """Return whether the host names a credential helper for a registry. Blocks; raises `OSError` and `ValueError`."""
    return any(registry in json.loads(file.read_text()).get("credHelpers", {}) for file in _list_auth_files())


def _list_auth_files() -> list[Path]:
    runtime = os.environ.get("XDG_RUNTIME_DIR", f"/run/user/{os.geteuid()}")
    return _readable(
        os.environ.get("REGISTRY_AUTH_FILE", ""),
        f"{runtime}/containers/auth.json",
        f"/run/containers/{os.geteuid()}/auth.json",
        Path.home() / ".config/containers/auth.json",
        Path.home() / ".docker/config.json",
    )


def _login(image: ImageReference) -> str:
    for file in _list_auth_files():
        auths = json.loads(file.read_text()).get("auths", {})
        logins = {DOCKER_HUB if scope == DOCKER_HUB_LOGIN else scope: entry for scope, entry in auths.items()}
        if scope := max(filter(image.is_within, logins), key=len, default=""):
            return str(logins[scope].get("auth", ""))
    return ""
