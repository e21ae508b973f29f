"""Real git in the sandbox against hostile servers and submodules: where it connects, and who gets the credentials."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab import backup_servers, conda_tools
from lab.forges import TOKEN, Reply, StandInForge
from lab.workspace import run
from swarmlet.features.git.core.remotes import GitFailed, Remote
from swarmlet.features.git.core.runs import RunRequest
from swarmlet.features.git.repository import Repository, generate_keys, scan_host_keys
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.git import FollowOptions, GitKeys, GitSource
from swarmlet.model.ids import Address
from swarmlet.outbound.rules import OutboundRules
from tests.features.git.test_planning import SEALED

pytestmark = pytest.mark.needs("git")
CHECKED_OUT = "it has no compose.yaml"
"""How a run ends here if its checkout has succeeded."""
PRIVATE_PAGE = (403, b"a private page", {"Content-Type": "text/plain"})


class Project:
    """The repository `team/shop` on a forge, which is the only address that the node may call."""

    def __init__(self, directory: Path, store: VolumeStore, forge: StandInForge) -> None:
        self.directory, self.store, self.forge = directory, store, forge
        self.checkout = forge.check_out(directory / "checkout")
        self.commit = self.checkout.push({"README.md": ""})
        self.url, self.known_hosts = forge.url, ""
        self.rules = OutboundRules(allowed=(Address("127.0.0.1", forge.port),))
        self.deploy_key, self.recipient, self.private = generate_keys("shop")

    def open(self, **options: object) -> Repository:
        followed = FollowOptions.model_validate({"url": self.url, **options})
        source = GitSource(
            stack="shop", options=followed, token=SEALED, known_hosts=self.known_hosts, author="ada", changed_at=0
        )
        keys = GitKeys(stack="shop", deploy_key=self.deploy_key, age_recipient=self.recipient, private=SEALED)
        return Repository(self.store, self.rules, source, keys, self.private, TOKEN)

    def add_submodule(self, url: str, name: str = "private") -> None:
        self.forge.create(name)
        theirs = self.forge.check_out(self.directory / name, name).push({"file": "theirs"})
        self.commit = self.checkout.push_submodule(url, theirs)

    async def deploy(self, stack: str = "shop", **options: object) -> str:
        """Run the newest commit, and return the summary and the output."""
        repository = self.open(**options)
        request = RunRequest(
            options=repository.source.options,
            stack=stack,
            ref="refs/heads/main",
            commit=self.commit,
            api="http://127.0.0.1:1",
            token="unused",
            age_recipient=self.recipient,
            fingerprint_key="key",
            source="shop",
            deployment=1,
            opened_at=1.0,
        )
        result, unsent_lines = await repository.deploy(request)
        return "\n".join([result.summary, *unsent_lines])

    def list_strays(self) -> list[str]:
        """Return the paths outside the repository that have got the token."""
        own = ("/team/shop.git/info/refs", "/team/shop.git/git-upload-pack")
        return [path for path in self.forge.authorized_paths if path not in own]


@pytest.fixture
async def project(tmp_path: Path) -> AsyncIterator[Project]:
    store = VolumeStore(tmp_path / "volumes")
    with closing(StandInForge(tmp_path / "server")) as forge:
        yield Project(tmp_path, store, forge)
    await store.close()


class Victim(StandInForge):
    """A server that only the node can reach."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.requests: list[str] = []
        self.intercept = self._record

    def _record(self, path: str, _has_token: bool) -> Reply:
        self.requests.append(path)
        return PRIVATE_PAGE


@pytest.fixture
def victim(tmp_path: Path) -> Iterator[Victim]:
    with closing(Victim(tmp_path / "victim")) as server:
        yield server


async def test_a_repository_on_loopback_is_refused(project: Project, victim: Victim) -> None:
    with pytest.raises(GitFailed, match=r"leads to a loopback .* outbound\.allow"):
        await project.open(url=victim.url).list_branches()

    assert not victim.requests


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0x7f.1", "[::ffff:127.0.0.1]"])
async def test_t13_1_a_redirect_to_loopback_is_refused(project: Project, victim: Victim, host: str) -> None:
    project.forge.intercept = lambda path, _: (302, b"", {"Location": f"http://{host}:{victim.port}{path}"})

    with pytest.raises(GitFailed, match="leads to a loopback"):
        await project.open()._replace(token="").list_branches()

    assert not victim.requests


async def test_a_submodule_on_loopback_is_refused(project: Project, victim: Victim) -> None:
    project.add_submodule(victim.url)

    assert "leads to a loopback" in await project.deploy()
    assert not victim.requests


async def test_t13_2_an_error_page_is_in_no_message(project: Project) -> None:
    project.add_submodule("../private.git")
    project.forge.intercept = lambda path, _: PRIVATE_PAGE if "private" in path else None

    with pytest.raises(GitFailed, match="status 403") as failure:
        await project.open(url=project.forge.create("private")).list_branches()

    assert "private page" not in str(failure.value) + await project.deploy()


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("../private.git", "private"),
        ("../shop-private.git", "shop-private"),
        ("{shop}/../private.git", "private"),
        ("{shop}/%2e%2e/private.git", "private"),
        ("{shop}/private.git", "private"),
        ("{origin}/", "private"),
    ],
)
async def test_t13_3_an_unlisted_submodule_does_not_get_the_token(project: Project, url: str, name: str) -> None:
    project.add_submodule(url.format(shop=project.url, origin=Remote.parse(project.url).origin), name)

    outcome = await project.deploy()

    assert not project.list_strays()
    assert "the submodule 'sub' cannot be read" in outcome and "--submodule" in outcome


async def test_a_listed_submodule_gets_the_token(project: Project) -> None:
    project.add_submodule("../private.git")

    assert CHECKED_OUT in await project.deploy(submodules=["team/private"])


@pytest.mark.parametrize("after_login", [False, True])
async def test_t13_4_the_token_follows_no_redirect(project: Project, after_login: bool) -> None:
    project.add_submodule("../private.git")

    def redirect(path: str, has_token: bool) -> Reply | None:
        is_moved = "/shop.git" in path and (has_token or not after_login)
        return (302, b"", {"Location": path.replace("/shop.git", "/private.git")}) if is_moved else None

    project.forge.intercept = redirect

    with pytest.raises(GitFailed, match="a token follows no redirect"):
        await project.open().list_branches()

    assert not project.list_strays()


async def test_an_ssh_server_on_loopback_is_refused(project: Project, victim: Victim) -> None:
    url = f"ssh://git@localhost:{victim.port}/team/shop.git"

    with pytest.raises(GitFailed, match="leads to a loopback"):
        await scan_host_keys(project.store, project.rules, Remote.parse(url))
    with pytest.raises(GitFailed, match="leads to a loopback"):
        await project.open(url=url).list_branches()


@pytest.mark.root
async def test_t13_3_the_deploy_key_opens_only_listed_repositories(project: Project, tmp_path: Path) -> None:
    if reason := backup_servers.why_no_sftp():
        pytest.skip(reason)
    commands = tmp_path / "commands"
    serve = f'echo "$SSH_ORIGINAL_COMMAND" >>{commands}; exec git-shell -c "$SSH_ORIGINAL_COMMAND"'
    team = project.forge.directory / "team"
    with backup_servers.sftp_server(tmp_path / "ssh", serve) as server:
        server.key_file.with_suffix(".pub").write_text(project.deploy_key)
        port = int(Remote.parse(server.url.replace("sftp:", "ssh:")).port)
        project.url = f"ssh://root@localhost:{port}{team}/shop.git"
        project.rules = OutboundRules(allowed=(Address("127.0.0.1", port),))
        project.known_hosts = await scan_host_keys(project.store, project.rules, Remote.parse(project.url))

        for url, name in (("../shop-private.git", "shop-private"), (f"{project.url}/../private.git", "private")):
            project.add_submodule(url, name)
            assert "--submodule" in await project.deploy()
        assert "private" not in commands.read_text()

        project.add_submodule("../theme.git", "theme")
        assert CHECKED_OUT in await project.deploy(submodules=[f"{team}/theme"])


@pytest.mark.cluster
async def test_t13_6_sops_decrypts_without_calling_the_key_services_that_a_file_names(
    project: Project, victim: Victim, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := conda_tools.why_unavailable("go-sops"):
        pytest.skip(reason)
    sops = await asyncio.to_thread(conda_tools.install, "go-sops")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{sops.parent}")
    plain = tmp_path / "plain.json"
    plain.write_text('{"word": "quill"}')
    encrypted = run(
        "env", "SOPS_DISABLE_VERSION_CHECK=1", str(sops), "encrypt", f"--age={project.recipient}", str(plain)
    )
    project.commit = project.checkout.push({"secret.json": encrypted})
    assert CHECKED_OUT in await project.deploy()

    document = json.loads(encrypted)
    document["sops"]["age"][0]["enc"] = "damaged"
    vault = {"engine_path": "any", "key_name": "k", "created_at": "2026-01-01T00:00:00Z", "enc": "x"}
    document["sops"]["hc_vault"] = [{"vault_address": f"http://127.0.0.1:{victim.port}", **vault}]
    project.commit = project.checkout.push({"secret.json": json.dumps(document)})
    assert "sops cannot decrypt" in await project.deploy()
    # A preview tries to decrypt the file only if it may have the stack's own secrets.
    assert CHECKED_OUT in await project.deploy("shop-pr-1", previews={"data_from": "staging"})
    assert "sops cannot decrypt" in await project.deploy("shop-pr-1", previews={"shares_secrets": True})
    assert not victim.requests
