"""Two real OpenID providers on loopback, installed on first use: npm's oidc-provider and Debian's glewlwyd.

Both have the public client `CLIENT_ID`, and the users `ada` and `shop` with addresses at example.org.
"""

import fcntl
import gzip
import hashlib
import html
import os
import re
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urljoin

import requests

from lab import conda_tools
from lab.cluster import eventually
from lab.debian_packages import list_dependencies, unpack_packages
from lab.openid import write_certificate
from lab.ports import a_free_port, is_port_listening
from lab.workspace import Workspace, run

CLIENT_ID = "swarmlet"
SIGNED_CLIENT_ID = "swarmlet-signed"
"""A client of oidc-provider that gets UserInfo as a JWT."""
USERS = ("ada", "shop")
PASSWORD = "guest-book"
TOKEN_LIFETIME_S = 20
DEADLINE_S = 120.0
FORMS_MAX = 6
GLEWLWYD = """\
port={port}; bind_address="127.0.0.1"; external_url="{url}"; login_url="login.html"; api_prefix="api"
log_mode="console"; admin_scope="g_admin"; profile_scope="g_profile"; hash_algorithm="SHA512"
use_secure_connection=true; secure_connection_key_file="{key}"; secure_connection_pem_file="{certificate}"
database={{type="sqlite3"; path="{directory}/database"}}
user_module_path="{modules}/user"; client_module_path="{modules}/client"; plugin_module_path="{modules}/plugin"
user_auth_scheme_module_path="{directory}/empty"; user_middleware_module_path="{directory}/empty"
"""


class RealProvider(NamedTuple):
    """A running provider."""

    issuer: str
    ca_file: Path
    confirm: Callable[[str, str], None]
    """Opens a device code's URL as a browser would, and confirms it as the given user."""


def start_oidc_provider(workspace: Workspace) -> RealProvider:
    """Start oidc-provider. A user's `groups` claim is `NAME-team`."""
    directory = workspace.path / "oidc-provider"
    directory.mkdir()
    certificate, key = write_certificate(directory)
    port = a_free_port()
    node = conda_tools.install("nodejs")  # Debian 12's is too old for it
    script = _install_oidc_provider(node) / "provider.js"
    workspace.spawn(list(map(str, (node, script, port, certificate, key, TOKEN_LIFETIME_S))), directory / "log")
    eventually("oidc-provider listens", lambda: is_port_listening("127.0.0.1", port), DEADLINE_S)

    def confirm(url: str, user: str) -> None:
        with _open_browser(certificate) as browser:
            page = browser.get(url)
            for _ in range(FORMS_MAX):
                if not (form := re.search(r'<form[^>]*action="([^"]+)"', page.text)):
                    break
                fields = {"login": user, "password": PASSWORD}
                for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', page.text):
                    fields[name] = html.unescape(value)
                page = browser.post(urljoin(page.url, form[1]), fields)
            assert "Sign-in Success" in page.text, page.text

    return RealProvider(f"https://127.0.0.1:{port}", certificate, confirm)


def start_glewlwyd(workspace: Workspace) -> RealProvider:
    """Start glewlwyd, which sends no `email_verified`, and only an access token at a refresh."""
    packages = [name for name in list_dependencies("glewlwyd") if re.match("glewlwyd|lib.*[0-9]", name)]
    root = unpack_packages("glewlwyd", packages)
    directory = workspace.path / "glewlwyd"
    (directory / "empty").mkdir(parents=True)
    certificate, key = write_certificate(directory)
    port = a_free_port()
    url = f"https://127.0.0.1:{port}"
    schema = gzip.decompress((root / "usr/share/doc/glewlwyd/database/init.sqlite3.sql.gz").read_bytes())
    with closing(sqlite3.connect(directory / "database")) as database:
        database.executescript("PRAGMA synchronous=OFF;" + schema.decode())
    paths = {"key": key, "certificate": certificate, "directory": directory, "modules": root / "usr/lib/glewlwyd"}
    (directory / "settings").write_text(GLEWLWYD.format(port=port, url=url, **paths))
    environment = {"LD_LIBRARY_PATH": ":".join(map(str, root.glob("usr/lib/*-linux-*")))}
    workspace.spawn([f"{root}/usr/bin/glewlwyd", "-c", f"{directory}/settings"], directory / "log", environment)
    eventually("glewlwyd listens", lambda: is_port_listening("127.0.0.1", port), DEADLINE_S)

    def log_in(user: str, password: str) -> requests.Session:
        browser = _open_browser(certificate)
        browser.post(f"{url}/api/auth/", json={"username": user, "password": password}).raise_for_status()
        return browser

    def confirm(code_url: str, user: str) -> None:
        with log_in(user, PASSWORD) as browser:
            browser.put(f"{url}/api/auth/grant/{CLIENT_ID}", json={"scope": "openid email"}).raise_for_status()
            location = browser.get(f"{code_url}&g_continue", allow_redirects=False).headers["Location"]
            assert "deviceComplete" in location, location

    with log_in("admin", "password") as admin:
        for path, body in _list_glewlwyd_objects(f"{url}/api/oidc", directory):
            admin.post(f"{url}/api/{path}/", json=body).raise_for_status()
    return RealProvider(f"{url}/api/oidc", certificate, confirm)


def _list_glewlwyd_objects(issuer: str, directory: Path) -> list[tuple[str, dict[str, object]]]:
    """Return the API paths and bodies that set up OIDC, the client and the users."""
    run("openssl", "genrsa", "-out", f"{directory}/signing.key", "2048")
    parameters = {
        "iss": issuer,
        "jwt-type": "rsa",
        "jwt-key-size": "256",
        "key": (directory / "signing.key").read_text(),
        "cert": run("openssl", "rsa", "-in", f"{directory}/signing.key", "-pubout"),
        "jwks-show": True,
        "access-token-duration": TOKEN_LIFETIME_S,
        "refresh-token-duration": 3600,
        "code-duration": 600,
        "auth-type-code-enabled": True,
        "auth-type-refresh-enabled": True,
        "auth-type-device-enabled": True,
        "allow-non-oidc": False,
        "email-claim": "mandatory",
    }
    client = {"client_id": CLIENT_ID, "scope": [], "authorization_type": ["device_authorization", "refresh_token"]}
    objects: list[tuple[str, dict[str, object]]] = [
        ("mod/plugin", {"module": "oidc", "name": "oidc", "display_name": "oidc", "parameters": parameters}),
        ("scope", {"name": "email", "password_required": False}),
        ("client", {**client, "confidential": False, "redirect_uri": ["http://localhost/"]}),
    ]
    for user in USERS:
        account = {"username": user, "password": PASSWORD, "email": f"{user}@example.org"}
        objects.append(("user", {**account, "scope": ["openid", "email", "g_profile"]}))
    return objects


def _open_browser(ca_file: Path) -> requests.Session:
    browser = requests.Session()
    browser.trust_env = False  # the environment may name a proxy or other CAs
    browser.verify = str(ca_file)
    return browser


def _install_oidc_provider(node: Path) -> Path:
    """Return a cached copy of `oidc_provider/` with its locked packages."""
    source = Path(__file__).with_name("oidc_provider")
    content = b"".join(path.read_bytes() for path in sorted(source.iterdir()))
    directory = conda_tools.CACHE / f"oidc-provider-{hashlib.sha256(content).hexdigest()[:16]}"
    conda_tools.CACHE.mkdir(parents=True, exist_ok=True)
    with (conda_tools.CACHE / "oidc-provider.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            unfinished = shutil.copytree(source, directory.with_suffix(f".{os.getpid()}"))
            options = ("--ignore-scripts", "--no-audit", "--no-fund", f"--prefix={unfinished}")
            run(str(node), str(node.with_name("npm")), "ci", *options, timeout_s=conda_tools.INSTALL_TIMEOUT_S)
            unfinished.rename(directory)
    return directory
