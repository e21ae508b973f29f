"""Git servers for tests: real Gitea, and real git behind a stand-in for the APIs of GitHub and GitLab."""

import hmac
import http.client
import json
import os
import shutil
import ssl
import subprocess
import threading
from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from lab import conda_tools
from lab.cluster import Agent, eventually
from lab.ports import a_free_port
from lab.workspace import Workspace, run

TOKEN = "forge-token"
GIT = ("git", "-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "http.sslVerify=false")
GITEA_CONFIG = """\
WORK_PATH = {directory}
RUN_USER = nobody
[server]
PROTOCOL = https
HTTP_ADDR = {host}
HTTP_PORT = {port}
ROOT_URL = https://{host}:{port}/
LOCAL_ROOT_URL = https://{host}:{port}/
CERT_FILE = {directory}/ca.pem
KEY_FILE = {directory}/key.pem
OFFLINE_MODE = true
START_SSH_SERVER = true
SSH_LISTEN_HOST = {host}
SSH_PORT = {ssh_port}
BUILTIN_SSH_SERVER_USER = git
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[webhook]
ALLOWED_HOST_LIST = private,loopback
SKIP_TLS_VERIFY = true
[cron.update_checker]
ENABLED = false
"""
Reply = tuple[int, bytes, Mapping[str, str]]


class Checkout:
    """A developer's working copy."""

    def __init__(self, directory: Path, url: str) -> None:
        self.directory, self.url = directory, url
        directory.mkdir(exist_ok=True)
        self.git("init", "--initial-branch=main")

    def git(self, *arguments: str) -> str:
        return run("env", "no_proxy=*", *GIT, "-C", str(self.directory), *arguments, timeout_s=300).strip()

    def push(self, files: Mapping[str, str | Path], branch: str = "main") -> str:
        """Commit files, of which a `Path` is a link's target, force the branch to that commit, and return its hash."""
        for name, content in files.items():
            (path := self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            path.symlink_to(content) if isinstance(content, Path) else path.write_text(content)
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=Change")
        return self.push_head(branch)

    def push_submodule(self, url: str, commit: str) -> str:
        """Push a commit in which `sub` is a submodule, and return its hash."""
        (self.directory / ".gitmodules").write_text(f'[submodule "sub"]\npath = sub\nurl = {url}\n')
        self.git("add", ".gitmodules")
        self.git("update-index", "--add", "--cacheinfo", f"160000,{commit},sub")
        self.git("commit", "--allow-empty", "--message=Submodule")
        return self.push_head()

    def push_head(self, branch: str = "main") -> str:
        self.git(
            "push", "--force", self.url, f"HEAD:{branch if branch.startswith('refs/') else 'refs/heads/' + branch}"
        )
        return self.git("rev-parse", "HEAD")


class StandInForge:
    """Private repositories over HTTP, with the parts of GitHub's or GitLab's API that swarmlet uses."""

    def __init__(self, directory: Path, kind: str = "github") -> None:
        self.directory, self.is_down = directory, False
        self.is_public = False
        """Whether it also serves requests without the token."""
        self.pull_requests: list[dict[str, Any]] = []
        self.statuses: list[dict[str, str]] = []
        self.authorized_paths: list[str] = []
        """The paths of the requests that had the token."""
        self.intercept: Callable[[str, bool], Reply | None] = lambda _path, _has_token: None
        """May answer a request first, given its path with the query, and whether it has the token."""
        self.unknown_commits: set[str] = set()
        self.api = "/api/v3/repos/team/shop" if kind == "github" else "/api/v4/projects/team%2Fshop"
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"forge": self}))
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        self.port = self._server.server_port
        self.url = self.create("shop")

    def create(self, name: str) -> str:
        run("git", "init", "--bare", "--initial-branch=main", str(self.directory / f"team/{name}.git"))
        return f"http://127.0.0.1:{self.port}/team/{name}.git"

    def check_out(self, directory: Path, name: str = "shop") -> Checkout:
        return Checkout(directory, str(self.directory / f"team/{name}.git"))

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class _Handler(BaseHTTPRequestHandler):
    forge: StandInForge

    def do_GET(self) -> None:
        forge, url = self.forge, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        credentials = (f"Bearer {TOKEN}", f"Basic {b64encode(f'oauth2:{TOKEN}'.encode()).decode()}")
        has_token = self.headers.get("Authorization") in credentials
        if has_token:
            forge.authorized_paths.append(url.path)
        if reply := forge.intercept(self.path, has_token):
            self._respond(*reply)
        elif forge.is_down or not (has_token or forge.is_public):
            self._respond(503 if forge.is_down else 401, b"", {"WWW-Authenticate": "Basic"})
        elif not url.path.startswith("/api/"):
            self._run_git(url.path, url.query, body)
        elif not url.path.startswith(forge.api) or url.path.rpartition("/")[2] in forge.unknown_commits:
            self._respond(404, b"{}")
        elif "/statuses/" in url.path:
            forge.statuses.append({"commit": url.path.rpartition("/")[2], **json.loads(body)})
            self._respond(201, b"{}")
        elif url.query:  # one to a page, whatever size was requested
            page = int(parse_qs(url.query)["page"][0])
            self._respond(200, json.dumps(forge.pull_requests[page - 1 : page]).encode())
        else:
            self._respond(200, b'{"id": 1}')

    do_POST = do_GET  # noqa: N815

    def _run_git(self, path: str, query: str, body: bytes) -> None:
        environment = {
            "GIT_PROJECT_ROOT": str(self.forge.directory),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "PATH": os.environ["PATH"],
        }
        done = subprocess.run(["git", "http-backend"], input=body, env=environment, capture_output=True, check=False)
        head, _, content = done.stdout.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self._respond(int(headers.pop("Status", "200").split()[0]), content, headers)

    def _respond(self, status: int, content: bytes, headers: Mapping[str, str] = {}) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_arguments: object) -> None:
        pass


class Gitea:
    """Gitea over HTTPS and SSH, with the users `ada` and `eve`. It runs until its workspace is removed. Needs root."""

    def __init__(self, workspace: Workspace, host: str) -> None:
        directory = workspace.path / "gitea"
        directory.mkdir()
        self.host, self.port, self.ssh_port, self.ca_file = host, a_free_port(), a_free_port(), directory / "ca.pem"
        names = ("-subj", "/CN=gitea", "-addext", f"subjectAltName=IP:{host}")
        files = ("-keyout", str(directory / "key.pem"), "-out", str(self.ca_file))
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", *names, *files)
        (directory / "app.ini").write_text(GITEA_CONFIG.format(directory=directory, **vars(self)))
        shutil.copy(conda_tools.install("gitea"), directory / "gitea")  # its user may not enter the cache
        run("chown", "-R", "nobody", str(directory))
        gitea = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-i", f"--chdir={directory}"]
        gitea += ["USER=nobody", f"HOME={directory}", "PATH=/usr/bin:/bin", f"{directory}/gitea", "-c", "app.ini"]
        run(*gitea, "migrate", timeout_s=120)
        self.tokens = {}
        for user in ("ada", "eve"):
            account = (f"--username={user}", "--password=example-only", f"--email={user}@example.org")
            run(*gitea, "admin", "user", "create", *account, "--must-change-password=false")
            token = run(*gitea, "admin", "user", "generate-access-token", f"--username={user}", "--scopes=all", "--raw")
            self.tokens[user] = token.split()[-1]
        workspace.spawn([*gitea, "web"], directory / "gitea.log")
        eventually("Gitea responds", lambda: self.request("GET", "version"), 120, 0.2)

    def url(self, repository: str, user: str = "") -> str:
        login = f"{user}:{self.tokens[user]}@" if user else ""
        return f"https://{login}{self.host}:{self.port}/{repository}.git"

    def request(self, method: str, path: str, document: object = None, user: str = "ada") -> Any:
        context = ssl.create_default_context(cafile=self.ca_file)
        headers = {"Authorization": f"token {self.tokens[user]}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection(self.host, self.port, timeout=60, context=context)) as connection:
            connection.request(method, f"/api/v1/{path}", document and json.dumps(document), headers)  # type: ignore[arg-type]
            response = connection.getresponse()
            content = response.read()
        assert response.status < 300, f"{method} {path}: {response.status} {content!r}"
        return json.loads(content or "null")


def send_webhook(agent: Agent, stack: str, secret: str, header: str = "X-Hub-Signature-256") -> int:
    """Send a webhook as GitHub or GitLab would, and return the response's status."""
    body = b'{"after": "0000000000000000000000000000000000000000"}'
    value = "sha256=" + hmac.digest(secret.encode(), body, "sha256").hex() if "Signature" in header else secret
    address = agent.host.address
    if ip_address(address).is_loopback:
        connection = http.client.HTTPConnection(address, 8420, timeout=30)
    else:
        # The API refuses plain HTTP from the network, and a forge does not know the cluster's CA.
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, 8420, timeout=30, context=context)
    with closing(connection):
        connection.request("POST", f"/v1/stacks/{stack}/git/webhook", body, {header: value})
        return connection.getresponse().status
