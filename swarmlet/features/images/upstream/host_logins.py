"""Find the host's own credentials for a registry, in Podman's order. Source: containers-auth.json(5)."""

import base64
import json
import os
import subprocess  # nosec B404 # runs the credential helpers that the host's administrator has named
from pathlib import Path

import structlog

from swarmlet.model.image_reference import DOCKER_HUB, ImageReference
from swarmlet.model.redaction import redact
from swarmlet.node.registries.errors import UpstreamDenied
from swarmlet.node.registries.host_settings import HostSettings, list_readable

AUTH_FILES = "containers-auth.json"
"""The special name in `credential-helpers` that means the auth files rather than a helper program."""
IDENTITY_TOKEN_USER = "<token>"  # nosec B105 # a user name
"""Marks a password as an OAuth 2 refresh token, as in Docker's protocol for credential helpers."""
HELPER_TIMEOUT_S = 30.0
NOT_FOUND_MESSAGE = "credentials not found"

log = structlog.get_logger()


def load_host_login(settings: HostSettings, image: ImageReference) -> str:
    """Return `USER:PASSWORD` in Base64, or "". Blocks; raises `UpstreamDenied` and `SETTINGS_ERRORS`."""
    # The last configuration file that sets the list wins.
    helpers = [AUTH_FILES]
    for conf in settings.registries_conf:
        helpers = conf.get("credential-helpers", helpers)
    for helper in helpers:
        login = _read_files(settings, image) if helper == AUTH_FILES else _run_helper(settings, helper, image.registry)
        if login:
            return login
    return ""


def _read_files(settings: HostSettings, image: ImageReference) -> str:
    """Return the login from the first auth file that has one for an image, or ""."""
    environment = settings.environment
    home = Path.home()
    files = list_readable(
        environment.get("REGISTRY_AUTH_FILE", ""),
        Path(environment.get("XDG_RUNTIME_DIR", f"/run/user/{os.geteuid()}"), "containers/auth.json"),
        f"/run/containers/{os.geteuid()}/auth.json",
        Path(environment.get("XDG_CONFIG_HOME", home / ".config"), "containers/auth.json"),
        Path(environment.get("DOCKER_CONFIG", home / ".docker"), "config.json"),
    )
    # In each file, a credential helper for the registry comes first, and then the most specific stored login.
    for file in files:
        content = json.loads(file.read_text())
        helper = (content.get("credHelpers") or {}).get(image.registry)
        if helper and (login := _run_helper(settings, helper, image.registry)):
            return login
        entries = {_normalize_scope(key): entry for key, entry in (content.get("auths") or {}).items()}
        most_specific_scope = max(filter(image.is_within, entries), key=len, default="")
        entry = entries.get(most_specific_scope, {})
        if token := entry.get("identitytoken"):
            return _encode(IDENTITY_TOKEN_USER, token)
        if entry.get("auth"):
            return str(entry["auth"])
    return ""


def _normalize_scope(key: str) -> str:
    """Reduce a URL, which `docker login` may write, to its host."""
    scope = key.split("/")[2] if "://" in key else key  # SCHEME://HOST/PATH
    return DOCKER_HUB if scope in (f"index.{DOCKER_HUB}", f"registry-1.{DOCKER_HUB}") else scope


def _run_helper(settings: HostSettings, helper: str, registry: str) -> str:
    """Ask a Docker credential helper for a registry's login, and return it in Base64, or "" if it has none."""
    program = f"docker-credential-{helper}"
    try:
        process = subprocess.run(  # nosec B603
            [program, "get"],
            input=registry,
            env=settings.environment,
            capture_output=True,
            text=True,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
        if process.returncode == 0:
            credentials = {key.lower(): value for key, value in json.loads(process.stdout).items()}
            return _encode(credentials["username"], credentials["secret"]) if credentials["secret"] else ""
        if NOT_FOUND_MESSAGE in process.stdout:
            return ""
        reason = f"status {process.returncode}: {redact(process.stderr or process.stdout)[-300:]}"
    except (OSError, ValueError, KeyError, subprocess.SubprocessError) as error:
        reason = f"{type(error).__name__}: {getattr(error, 'strerror', '')}"
    # Only a failed helper gets here. Its output goes to the agent's log, and not into the user's error.
    log.warning("credential_helper_failed", program=program, registry=registry, reason=reason)
    raise UpstreamDenied(
        f"{program} gave no credentials (see the agent's log, or run 'swarmlet image login {registry}')"
    )


def _encode(username: str, password: str) -> str:
    return base64.b64encode(f"{username}:{password}".encode()).decode()
