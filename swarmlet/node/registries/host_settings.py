"""Read mirrors, credentials, proxies and TLS settings where Podman does, so that they are configured only once.

All functions block. Sources: containers-auth.json(5), containers-certs.d(5), containers-registries.conf(5) and
containers.conf(5).
"""

import os
import re
import ssl
import tomllib
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.image_reference import ImageReference
from swarmlet.node.registries.errors import UpstreamError
from swarmlet.node.registries.short_names import expand_short_name, parse_remote_name
from swarmlet.outbound.rules import normalize_proxy_variables

SETTINGS_ERRORS = (OSError, ValueError, LookupError, TypeError, AttributeError)
"""The exceptions that a missing, unreadable or malformed settings file can cause."""
LOGIN_ENVIRONMENT = Path("/etc/environment")
_PROXY_LINE = re.compile(r"""^(?:export )?(\w+_proxy)=["']?([^"'\s]*)""", re.IGNORECASE | re.MULTILINE)


class RegistrySource(Struct, frozen=True):
    """One location of a repository, in its registry or in a mirror."""

    location: ImageReference
    tls: ssl.SSLContext | None
    """None if the host marks the registry as insecure, which allows any certificate and plain HTTP."""


class HostSettings:
    """A snapshot of the host's settings for registries. The constructor and all methods raise `SETTINGS_ERRORS`."""

    def __init__(self, engine_environment: Mapping[str, str] = {}) -> None:
        """`engine_environment` has the variables of Podman's service. The agent's own take precedence."""
        self.environment = load_environment(engine_environment)
        self.registries_conf = load_registries_conf(self.environment)
        self._registry_tables = dict(_list_registry_tables(self.registries_conf))

    def list_sources(self, image: ImageReference) -> list[RegistrySource]:
        """Return an image's locations with their TLS settings. Raises `UpstreamError` like `list_locations`."""
        return [
            RegistrySource(location, None if is_insecure else self._load_tls(location.registry))
            for location, is_insecure in self.list_locations(image)
        ]

    def list_locations(self, image: ImageReference) -> list[tuple[ImageReference, bool]]:
        """Return an image's mirrors and then its registry, each with whether it is insecure.

        Any mirror may serve a digest, since the content is verified. Raises `UpstreamError` if all are blocked.
        """
        prefix, registry_table = self._find_registry_table(image)
        mirrors = registry_table.get("mirror", ())
        # Some mirrors are configured to serve only pulls by digest, so a pull by tag must skip them.
        if not image.digest:
            mirrors = [mirror for mirror in mirrors if mirror.get("pull-from-mirror") != "digest-only"]
            if registry_table.get("mirror-by-digest-only"):  # the same setting, for all mirrors of the registry
                mirrors = []

        locations = []
        for settings in (*mirrors, registry_table):
            # A `location` replaces the matched prefix of the repository name.
            name = (settings.get("location") or prefix) + image.repository.removeprefix(prefix)
            if (location := ImageReference.parse(name)) is None or not location.registry:
                raise ValueError(f"{name} is not a repository")
            if not settings.get("blocked") and not self._is_blocked(location):
                locations.append((location, settings.get("insecure") is True))
        if not locations:
            raise UpstreamError(f"{image.registry} is blocked in this node's registries.conf")
        return locations

    def list_named_hosts(self) -> frozenset[str]:
        """Return each `HOST[:PORT]` that the host's administrator has named in registries.conf or certs.d."""
        names = list(self._registry_tables)
        for registry_table in self._registry_tables.values():
            for settings in (registry_table, *registry_table.get("mirror", ())):
                names.append(settings.get("location", ""))
        for folder in _list_certificate_folders():
            names += [path.name for path in folder.iterdir()]
        return frozenset(name.partition("/")[0] for name in names)

    def _find_registry_table(self, image: ImageReference) -> tuple[str, dict[str, Any]]:
        """Return the longest prefix of a name that has a `[[registry]]` table, and that table."""
        for prefix in sorted(self._registry_tables, key=len, reverse=True):
            if image.is_within(prefix):
                return prefix, self._registry_tables[prefix]
            # A prefix such as `*.example.org` matches every subdomain, on any port.
            if prefix.startswith("*.") and image.registry.partition(":")[0].endswith(prefix[1:]):
                return image.registry, self._registry_tables[prefix]
        return image.registry, {}

    def _is_blocked(self, image: ImageReference) -> bool:
        """Return whether registries.conf forbids pulling from an image's repository."""
        _prefix, registry_table = self._find_registry_table(image)
        return bool(registry_table.get("blocked"))

    def _load_tls(self, registry: str) -> ssl.SSLContext:
        """Build a TLS context with the CA and client certificates that certs.d has for a registry."""
        context = ssl.create_default_context()
        # Like Go: accept a CA without `keyUsage`, and trust a listed certificate even if it is not a root.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        for ca_file in list_readable(self.environment.get("SSL_CERT_FILE", "")):
            context.load_verify_locations(ca_file)
        for folder in list_readable(*(directory / registry for directory in _list_certificate_folders())):
            for ca_file in folder.glob("*.crt"):
                context.load_verify_locations(ca_file)
            # In certs.d, `.crt` marks a CA, whereas `.cert` marks a client certificate with a `.key` file beside it.
            for certificate in folder.glob("*.cert"):
                key = certificate.with_suffix(".key")
                context.load_cert_chain(certificate, key, password="")  # nosec B106 # no prompt
        return context


def load_environment(engine_environment: Mapping[str, str] = {}) -> dict[str, str]:
    """Merge the variables of the host's files, of Podman's service and of the agent. Raises `SETTINGS_ERRORS`."""
    layers = (*_load_configured_variables(), engine_environment, os.environ)
    environment: dict[str, str] = {}
    for layer in layers:
        # Normalize each layer first, so that `HTTPS_PROXY` in a later layer overrides `https_proxy` in an earlier one.
        environment |= normalize_proxy_variables(layer)
    # The search paths are joined instead of overridden, with those of later layers first.
    environment["PATH"] = os.pathsep.join(layer["PATH"] for layer in reversed(layers) if "PATH" in layer)
    return environment


def load_candidates(image: ImageReference) -> list[ImageReference]:
    """Load the upstream images that a short name can mean on this host, in order. Raises `UpstreamError`."""
    try:
        names = expand_short_name(image.path, load_registries_conf())
    except SETTINGS_ERRORS as error:
        raise UpstreamError(f"this node can't read its registries.conf: {error}") from error
    references = filter(None, map(parse_remote_name, names))
    return [replace(reference, tag=image.tag, digest=image.digest) for reference in references if reference.registry]


def load_registries_conf(environment: Mapping[str, str] = os.environ) -> list[dict[str, Any]]:
    """Load registries.conf and its drop-ins; later entries win. Raises `SETTINGS_ERRORS`."""
    configured_path = environment.get("CONTAINERS_REGISTRIES_CONF", "")
    main_files = list_readable(
        configured_path, *(directory / "registries.conf" for directory in _list_config_folders())
    )
    # Only the first main file that exists is used, but every drop-in is.
    return [_parse_toml(file.read_text()) for file in (*main_files[:1], *_list_drop_ins("registries.conf"))]


def list_readable(*paths: Path | str) -> list[Path]:
    """Return the paths that exist and may be read."""
    return [Path(path) for path in paths if path and os.access(path, os.R_OK)]


def _list_config_folders() -> list[Path]:
    """Return Podman's configuration folders: the user's, then the system's."""
    return [Path.home() / ".config/containers", Path("/etc/containers")]


def _list_certificate_folders() -> list[Path]:
    return list_readable(*(directory / "certs.d" for directory in (*_list_config_folders(), Path("/etc/docker"))))


def _list_drop_ins(name: str) -> list[Path]:
    """Return the files in `NAME.d` in the order in which they apply: the system's, then the user's."""
    files = []
    for folder in list_readable(*reversed(_list_config_folders())):
        files += sorted(folder.glob(f"{name}.d/*.conf"))
    return files


@lru_cache(32)
def _parse_toml(text: str) -> dict[str, Any]:
    return tomllib.loads(text)


def _list_registry_tables(registries_conf: list[dict[str, Any]]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the `[[registry]]` tables with their prefixes, and their equivalents in version 1 of the format."""
    for conf in registries_conf:
        # Version 1 lists the names in the tables `[registries.insecure]` and `[registries.block]`.
        for table, option in (("insecure", "insecure"), ("block", "blocked")):
            for name in conf.get("registries", {}).get(table, {}).get("registries", ()):
                yield name, {option: True}
        for registry_table in conf.get("registry", ()):
            yield registry_table.get("prefix") or registry_table.get("location", ""), registry_table


def _load_configured_variables() -> Iterator[dict[str, str]]:
    """Yield the variables that `podman pull` gets from files. Later mappings override earlier ones."""
    for file in list_readable(LOGIN_ENVIRONMENT):
        yield dict(_PROXY_LINE.findall(file.read_text(errors="replace")))
    main_files = list_readable(*(directory / "containers.conf" for directory in reversed(_list_config_folders())))
    for file in (*main_files, *_list_drop_ins("containers.conf")):
        variables = _parse_toml(file.read_text()).get("engine", {}).get("env", ())
        yield dict(variable.split("=", 1) for variable in variables if isinstance(variable, str) and "=" in variable)
