"""The OIDC guide's commands and the dashboard's login, with a real agent and two real providers."""

import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from lab import conda_tools
from lab.cluster import SWARMLET, Cluster, cluster, eventually
from lab.real_providers import (
    CLIENT_ID,
    DEADLINE_S,
    SIGNED_CLIENT_ID,
    TOKEN_LIFETIME_S,
    RealProvider,
    start_glewlwyd,
    start_oidc_provider,
)
from swarmlet.model.ids import API_PORT

pytestmark = pytest.mark.full


class Site:
    """A cluster that is set up as in the guide, and a user's machine with a context for it."""

    def __init__(self, lab: Cluster, provider: RealProvider, home: Path) -> None:
        self.agent, self.provider = lab.agents[0], provider
        self._environment = {**os.environ, "XDG_CONFIG_HOME": str(home)}
        self.agent.cli("auth", "oidc", "unset", "--yes", check=False)
        self.set_provider()
        self.agent.cli("auth", "oidc", "map", "shop", "groups=shop-team", "--role", "deployer", "--stack", "shop-*")
        self.agent.cli("auth", "oidc", "map", "ada", "email=ada@example.org", "--role", "admin")
        (home / "prod.pem").write_text(self.agent.cli("auth", "roots").stdout)
        self.run(f"context create prod {self.agent.host.address} --ca-file {home}/prod.pem")
        self.run("context use prod")

    def set_provider(self, *options: str, client_id: str = CLIENT_ID) -> None:
        options = ("--client-id", client_id, "--ca-file", str(self.provider.ca_file), *options)
        self.agent.cli("auth", "oidc", "set", self.provider.issuer, *options)

    def run(self, arguments: str, user: str = "") -> str:
        """Run a command as the user, who confirms any code that it prints, and return its output."""
        argv, output = [SWARMLET, *arguments.split()], ""
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(argv, env=self._environment, text=True, **pipes) as process:
            try:
                for line in process.stdout:
                    output += line
                    if prompt := re.match(r"open (\S+) and confirm", line):
                        self.provider.confirm(prompt[1], user)
            finally:
                process.kill()
        return output

    def log_in_to_dashboard(self, user: str) -> requests.Session:
        browser = requests.Session()
        browser.trust_env = False
        browser.headers["Origin"] = self.url
        started = browser.post(f"{self.url}/ui/device-code", json={}).json()
        self.provider.confirm(started["url"], user)

        def poll() -> str:
            reply = browser.post(f"{self.url}/ui/session", json={"device_code": started["device_code"]})
            assert reply.ok, reply.text
            return reply.json().get("csrf_token")

        browser.headers["Swarmlet-Csrf"] = eventually("the login succeeds", poll, DEADLINE_S, started["interval_s"])
        return browser

    def check_logins_outlive_their_id_tokens(self, user: str, role: str) -> None:
        """Log in with the CLI and the dashboard, and check both after their first tokens have expired."""
        assert f"as oidc:{user}@example.org: {role}" in self.run("auth login", user)
        with self.log_in_to_dashboard(user) as browser:
            expired_at = time.time() + TOKEN_LIFETIME_S
            eventually("the first tokens expire", lambda: time.time() > expired_at, DEADLINE_S, 1.0)
            assert browser.get(f"{self.url}/v1/whoami").json()["grants"][0]["role"] == role
        assert self.run("auth whoami").startswith(f"oidc:{user}@example.org: {role}")

    @property
    def url(self) -> str:
        return f"http://{self.agent.host.address}:{API_PORT}"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as created:
        created.start()
        yield created


def test_oidc_provider_serves_its_claims_only_from_user_info(lab: Cluster, tmp_path: Path) -> None:
    if reason := conda_tools.why_unavailable("nodejs"):
        pytest.skip(reason)
    site = Site(lab, start_oidc_provider(lab.workspace), tmp_path)

    refusal = site.run("auth login", "eve")
    assert "no role mapping matches" in refusal and 'groups=["eve-team"]' in refusal

    site.check_logins_outlive_their_id_tokens("shop", "deployer")
    assert site.run("auth logout") == "logged out of prod\n"

    site.set_provider(client_id=SIGNED_CLIENT_ID)
    assert "as oidc:ada@example.org: admin" in site.run("auth login", "ada")


def test_glewlwyd_needs_trusted_emails_and_renews_no_id_token(lab: Cluster, tmp_path: Path) -> None:
    """int128/kubelogin#536."""
    site = Site(lab, start_glewlwyd(lab.workspace), tmp_path)

    refusal = site.run("auth login", "ada")
    assert "--trust-emails" in refusal and 'email="ada@example.org"' in refusal

    site.set_provider("--trust-emails")
    site.check_logins_outlive_their_id_tokens("ada", "admin")
