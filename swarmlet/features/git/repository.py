"""A followed repository as the agent uses it: its keys, and git in the helper's sandbox.

The sandbox has no file of the host but its programs. It gets the credentials as files, and has them only until the
checkout is complete (`commands.checkout`). git reaches HTTP servers through the outbound guard, and ssh gets only the
checked address of the repository's own server.
"""

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple, Self

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import escape_unprintable
from swarmlet.features.git.core.credentials import (
    REFUSING_SSH_WRAPPER,
    format_ssh_wrapper,
    format_token_files,
    list_projects,
)
from swarmlet.features.git.core.failures import describe_git_failure
from swarmlet.features.git.core.remotes import GitFailed, Remote, RemoteState, parse_refs, refuse_many_branches
from swarmlet.features.git.core.runs import RUN_TIMEOUT_S, SUMMARY_CHARACTERS_MAX, RunRequest, RunResult
from swarmlet.features.git.forge import ForgeClient, is_forge_of
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.interfaces import Sandbox
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE, PYTHON
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.frozen import decode
from swarmlet.model.git import GIT_KEYS, FollowOptions, GitKeys, GitSource, PrivateGitKeys
from swarmlet.model.redaction import redact
from swarmlet.model.state import ClusterState
from swarmlet.outbound.errors import ConnectionFailed
from swarmlet.outbound.guard import Guard, open_guard
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.ssh import SshServer, pin_ssh_server

RUNNER = "swarmlet.main.git_runner"
"""The entry point of the sandboxed program that submits a commit. It is started, and never imported."""
LISTING_TIMEOUT_S = 30.0
LISTING_BYTES_MAX = 8 << 20
OUTPUT_BYTES_MAX = 16 << 10
SSH = (
    f"ssh -F none -i {PRIVATE}/ssh_key -o IdentitiesOnly=yes -o BatchMode=yes -o ConnectTimeout=10 "
    f"-o StrictHostKeyChecking=yes -o UserKnownHostsFile={PRIVATE}/known_hosts -o UpdateHostKeys=no"
)
HELPER_FAILURE_STATUS = 1
"""The sandbox could not start the program. git's own failures have other statuses."""


class _Setup(NamedTuple):
    """What a program gets in the sandbox."""

    environment: dict[str, str]
    files: dict[str, str]
    guard: Guard | None = None
    """The proxy through which git reaches HTTP servers. It refuses forbidden addresses, and records why."""
    stack: str = ""
    """The stack that messages name."""


def generate_keys(stack: str) -> tuple[str, str, PrivateGitKeys]:
    """Return a new SSH public key, an age recipient, and their private parts."""
    import pyrage
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

    ssh = Ed25519PrivateKey.generate()
    age = pyrage.x25519.Identity.generate()
    public = ssh.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    private = ssh.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    keys = PrivateGitKeys(ssh_key=private, age_identity=str(age), webhook_secret=secrets.token_hex(24))
    return f"{public} swarmlet-{stack}", str(age.to_public()), keys


async def scan_host_keys(sandbox: Sandbox, outbound: OutboundRules, remote: Remote) -> str:
    """Return an SSH server's keys as lines of `known_hosts`. Raises `GitFailed`."""
    try:
        server = await _pin_server(outbound, remote)
        command = ["ssh-keyscan", "-T", "10", "-p", str(server.address.port), server.address.host]
        output = await _run(sandbox, command, _Setup({}, {}), LISTING_TIMEOUT_S, OUTPUT_BYTES_MAX)
    except GitFailed as error:
        raise GitFailed(f"the SSH keys of {remote.host} cannot be read ({error}): check the URL") from error
    keys = re.findall(r"(?m)^[^#\s]+ (\S+ [\w+/=]+)$", output)
    return "".join(f"{server.host_key_alias} {key}\n" for key in sorted(keys))


async def check_access(
    sandbox: Sandbox, outbound: OutboundRules, stack: str, options: FollowOptions, token: str
) -> None:
    """Raise `GitFailed` unless a repository can be read over HTTP. It may still be empty."""
    command = ["git", "ls-remote", options.url, "HEAD"]
    try:
        async with _set_up_git(outbound, stack, options, token) as setup:
            await _run(sandbox, command, setup, LISTING_TIMEOUT_S, OUTPUT_BYTES_MAX)
    except GitFailed as error:
        raise GitFailed(f"the repository cannot be read: {error.bare_message}", error.attached_remedy) from error


async def run_with_git(
    sandbox: Sandbox, outbound: OutboundRules, url: str, module: str, timeout_s: float, bytes_max: int
) -> str:
    """Run a Python module that reads a public repository with git, and return its output. Raises `GitFailed`."""
    async with _set_up_git(outbound, "", FollowOptions(url=url), token="") as setup:  # nosec B106
        return await _run(sandbox, [PYTHON, "-P", "-m", module, url], setup, timeout_s, bytes_max)


class Repository(NamedTuple):
    """A source with its decrypted credentials. Its coroutines raise `GitFailed`."""

    sandbox: Sandbox
    outbound: OutboundRules
    source: GitSource
    keys: GitKeys
    private: PrivateGitKeys
    token: str

    @classmethod
    def load(
        cls, sandbox: Sandbox, outbound: OutboundRules, vault: Vault, state: ClusterState, source: GitSource
    ) -> Self:
        """Decrypt a source's credentials. Raises `SecretUndecryptable`."""
        keys = state.tables[GIT_KEYS].objects[source.stack].value
        private = decode(PrivateGitKeys, vault.decrypt(state, keys.private))
        token = vault.decrypt(state, source.token).decode()
        return cls(sandbox, outbound, source, keys, private, token)

    @property
    def forge(self) -> ForgeClient | None:
        """The client of the repository's API, if it has a token for one."""
        forge = self.source.forge
        return ForgeClient(self.outbound, forge, self.token, self.source.options.ca) if forge else None

    async def list_branches(self) -> RemoteState:
        """Return the repository's branches."""
        options = self.source.options
        needs_all_branches = options.previews or not options.branch
        pattern = "refs/heads/*" if needs_all_branches else options.branch
        command = ["git", "ls-remote", "--symref", options.url, "HEAD", pattern]
        async with self._set_up() as setup:
            listing = await _run(self.sandbox, command, setup, LISTING_TIMEOUT_S, LISTING_BYTES_MAX)
        if len(listing.encode()) >= LISTING_BYTES_MAX:
            raise refuse_many_branches()
        return parse_refs(listing, options.branch)

    async def deploy(self, request: RunRequest) -> tuple[RunResult, list[str]]:
        """Check out, build and submit a commit. Return the result, and the lines that have not reached the log."""
        async with self._set_up() as setup:
            age_key = self.private.age_identity if request.may_decrypt else ""
            setup.files.update(age_key=age_key, request=request.model_dump_json())
            output = await _run(self.sandbox, [PYTHON, "-P", "-m", RUNNER], setup, RUN_TIMEOUT_S, OUTPUT_BYTES_MAX)
        *lines, last_line = output.rstrip("\n").split("\n")
        result = RunResult.model_validate_json(last_line)

        # git sees only a closed connection where the guard has refused an address.
        if result.outcome is DeploymentStatus.FAILED and setup.guard and setup.guard.failure:
            summary = f"the repository or a submodule cannot be fetched: {setup.guard.failure}"
            result = result.model_copy(update={"summary": summary})
        return result, lines

    def _set_up(self) -> AbstractAsyncContextManager[_Setup]:
        source = self.source
        remote = Remote.parse(source.options.url)
        # With an SSH URL the token is meant for the forge's API. git gets it only if that API is on the same server.
        is_for_server = remote.scheme != "ssh" or (source.forge is not None and is_forge_of(source.forge, remote))
        token = self.token if is_for_server else ""
        return _set_up_git(self.outbound, source.stack, source.options, token, self.private.ssh_key, source.known_hosts)


@asynccontextmanager
async def _set_up_git(
    outbound: OutboundRules, stack: str, options: FollowOptions, token: str, ssh_key: str = "", known_hosts: str = ""
) -> AsyncIterator[_Setup]:
    """Yield git's environment and files, and run the guard: a proxy that applies the outbound rules to git."""
    remote = Remote.parse(options.url)
    projects = list_projects(remote, options.submodules)

    token_config = ""
    credentials = ""
    if token:
        token_config, credentials = format_token_files(remote, projects, token, f"{PRIVATE}/credentials")

    ssh_wrapper = REFUSING_SSH_WRAPPER
    if remote.scheme == "ssh":
        server = await _pin_server(outbound, remote)
        pin = ["-o", f"HostName={server.address.host}", "-o", f"HostKeyAlias={server.host_key_alias}"]
        ssh_wrapper = format_ssh_wrapper(remote, projects, [*SSH.split(), *pin])

    environment = {
        "GIT_ALLOW_PROTOCOL": f"https:ssh:{remote.scheme}",
        "GIT_CONFIG_GLOBAL": f"{PRIVATE}/config",
        "GIT_SSH_COMMAND": f"sh {PRIVATE}/ssh_wrapper",
        "GIT_SSH_VARIANT": "ssh",
        "GIT_TERMINAL_PROMPT": "0",
    }
    if options.ca:
        environment["GIT_SSL_CAINFO"] = f"{PRIVATE}/ca"
    async with open_guard(outbound, "http" if remote.scheme == "http" else "https") as guard:
        files = {
            "config": f"[http]\nproxy = {guard.format_url('socks5h')}\n{token_config}",
            "credentials": credentials,
            "ssh_wrapper": ssh_wrapper,
            "ssh_key": ssh_key,
            "known_hosts": known_hosts,
            "ca": options.ca,
        }
        yield _Setup(environment, files, guard, stack)


async def _pin_server(outbound: OutboundRules, remote: Remote) -> SshServer:
    """Resolve the SSH server to one address that the outbound rules allow. ssh then connects only to that."""
    try:
        return await pin_ssh_server(outbound, remote.host.strip("[]"), int(remote.port or 0))
    except ConnectionFailed as error:
        raise GitFailed(str(error)) from error


async def _run(sandbox: Sandbox, command: Sequence[str], setup: _Setup, timeout_s: float, bytes_max: int) -> str:
    """Run a program in the sandbox, and return the end of its output."""
    output = bytearray()
    start = sandbox.run_sandboxed(command, setup.environment, setup.files)
    try:
        async with asyncio.timeout(timeout_s), start as job:
            job.close_input()
            while chunk := await job.read():
                output += chunk
                del output[:-bytes_max]
            status, errors = await job.wait_for_status()
    except TimeoutError:
        raise GitFailed(f"it has not ended within {timeout_s:g} s") from None
    except (StorageError, OSError) as error:
        raise GitFailed(str(error)[:SUMMARY_CHARACTERS_MAX]) from error
    if status == 0:
        return output.decode(errors="replace")

    # Give the most specific cause. git's own output is never quoted, since it may repeat a server's response.
    if setup.guard and setup.guard.failure:
        raise GitFailed(str(setup.guard.failure))
    if command[0] == "git" and status > HELPER_FAILURE_STATUS:
        raise describe_git_failure(errors, setup.stack)
    error_lines = redact(errors).strip().splitlines()
    cause = escape_unprintable("; ".join(error_lines)) or f"exit status {status}"
    raise GitFailed(cause[:SUMMARY_CHARACTERS_MAX].rstrip("."))
