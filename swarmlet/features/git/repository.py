"""A followed repository as the agent uses it: its keys, and git in the helper's sandbox.

The sandbox has no file of the host but its programs. It gets the credentials as files, and has them only until the
checkout is complete (`commands.checkout`).
"""

import asyncio
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple, Self
from urllib.parse import quote

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import escape_unprintable
from swarmlet.features.git.core.remotes import GitFailed, Remote, RemoteState, parse_refs, split_login
from swarmlet.features.git.core.runs import RUN_TIMEOUT_S, SUMMARY_CHARACTERS_MAX, RunRequest, RunResult
from swarmlet.features.git.forge import ForgeClient
from swarmlet.features.volumes.storage.errors import StorageError
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE, PYTHON
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.frozen import decode
from swarmlet.model.git import GIT_KEYS, FollowOptions, GitKeys, GitSource, PrivateGitKeys
from swarmlet.model.redaction import redact
from swarmlet.model.state import ClusterState

RUNNER = "swarmlet.features.git.commands.runner"
LISTING_TIMEOUT_S, LISTING_BYTES_MAX, OUTPUT_BYTES_MAX = 30.0, 8 << 20, 4096
SSH = (
    f"ssh -F none -i {PRIVATE}/ssh_key -o IdentitiesOnly=yes -o BatchMode=yes -o ConnectTimeout=10 "
    f"-o StrictHostKeyChecking=yes -o UserKnownHostsFile={PRIVATE}/known_hosts -o UpdateHostKeys=no"
)
REMEDIES = {
    r"\(publickey": "add the deploy key from 'swarmlet stack git STACK'",
    "certificate (verification failed|problem)": "for a private CA, follow it with --ca-file",
    "could not read Username|Authentication failed": "follow it with --token-stdin and a token that may read it",
}
"""The advice to append to an error of git, by a pattern that matches the error."""


def generate_keys(stack: str) -> tuple[str, str, PrivateGitKeys]:
    """Return a new SSH public key, an age recipient, and their private parts."""
    import pyrage
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

    ssh, age = Ed25519PrivateKey.generate(), pyrage.x25519.Identity.generate()
    public = ssh.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    private = ssh.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    keys = PrivateGitKeys(ssh_key=private, age_identity=str(age), webhook_secret=secrets.token_hex(24))
    return f"{public} swarmlet-{stack}", str(age.to_public()), keys


async def scan_host_keys(store: VolumeStore, remote: Remote) -> str:
    """Return an SSH server's keys as lines of `known_hosts`. Raises `GitFailed`."""
    command = ["ssh-keyscan", "-T", "10", "-p", remote.port or "22", remote.host.strip("[]")]
    try:
        output = await _run(store, command, {}, {}, LISTING_TIMEOUT_S, OUTPUT_BYTES_MAX)
    except GitFailed as error:
        raise GitFailed(f"the SSH keys of {remote.host} cannot be read ({error}): check the URL") from error
    return "".join(f"{line}\n" for line in sorted(re.findall(r"(?m)^[^#\s]+ \S+ [\w+/=]+$", output)))


async def check_access(store: VolumeStore, options: FollowOptions, token: str) -> None:
    """Raise `GitFailed` unless a repository can be read over HTTP. It may still be empty."""
    command = ["git", "ls-remote", options.url, "HEAD"]
    try:
        await _run(store, command, *_configure_git(options, token), LISTING_TIMEOUT_S, OUTPUT_BYTES_MAX)
    except GitFailed as error:
        raise GitFailed(f"the repository cannot be read: {error}") from error


class Repository(NamedTuple):
    """A source with its decrypted credentials. Its coroutines raise `GitFailed`."""

    store: VolumeStore
    source: GitSource
    keys: GitKeys
    private: PrivateGitKeys
    token: str

    @classmethod
    def load(cls, store: VolumeStore, vault: Vault, state: ClusterState, source: GitSource) -> Self:
        """Decrypt a source's credentials. Raises `SecretUndecryptable`."""
        keys = state.tables[GIT_KEYS].objects[source.stack].value
        private = decode(PrivateGitKeys, vault.decrypt(state, keys.private))
        return cls(store, source, keys, private, vault.decrypt(state, source.token).decode())

    @property
    def forge(self) -> ForgeClient | None:
        """The client of the repository's API, if it has a token for one."""
        return ForgeClient(self.source.forge, self.token, self.source.options.ca) if self.source.forge else None

    async def list_branches(self) -> RemoteState:
        """Return the repository's branches."""
        options = self.source.options
        patterns = ["HEAD", "refs/heads/*" if options.previews or not options.branch else options.branch]
        command = ["git", "ls-remote", "--symref", options.url, *patterns]
        listing = await _run(self.store, command, *self._configure(), LISTING_TIMEOUT_S, LISTING_BYTES_MAX)
        if len(listing) >= LISTING_BYTES_MAX:
            raise GitFailed("the repository has too many branches")
        return parse_refs(listing, options.branch)

    async def deploy(self, request: RunRequest) -> tuple[RunResult, str]:
        """Check out and deploy a commit. Return the result and the end of the output."""
        environment, files = self._configure()
        files |= {"age_key": self.private.age_identity, "request": request.model_dump_json()}
        output = await _run(
            self.store, [PYTHON, "-P", "-m", RUNNER], environment, files, RUN_TIMEOUT_S, OUTPUT_BYTES_MAX
        )
        *lines, last = output.splitlines()
        return RunResult.model_validate_json(last), "\n".join(map(escape_unprintable, lines))

    def _configure(self) -> tuple[dict[str, str], dict[str, str]]:
        return _configure_git(self.source.options, self.token, self.private.ssh_key, self.source.known_hosts)


def _configure_git(
    options: FollowOptions, token: str, ssh_key: str = "", known_hosts: str = ""
) -> tuple[dict[str, str], dict[str, str]]:
    """Return git's environment and files. The credential store gives the token only to the repository's host."""
    remote = Remote.parse(options.url)
    login = ":".join(quote(part, safe="") for part in split_login(token)) + "@"
    files = {
        "config": f"[credential]\nhelper = store --file={PRIVATE}/credentials\n",
        "credentials": remote.origin.replace("://", f"://{login}") + "\n" if token else "",
        "ssh_key": ssh_key,
        "known_hosts": known_hosts,
        "ca": options.ca,
    }
    environment = {
        **{name: value for name, value in os.environ.items() if re.fullmatch("(https?|no)_proxy", name.lower())},
        **({"GIT_SSL_CAINFO": f"{PRIVATE}/ca"} if options.ca else {}),
        "GIT_ALLOW_PROTOCOL": f"https:ssh:{remote.scheme}",
        "GIT_CONFIG_GLOBAL": f"{PRIVATE}/config",
        "GIT_SSH_COMMAND": SSH,
        "GIT_TERMINAL_PROMPT": "0",
    }
    return environment, files


async def _run(
    store: VolumeStore,
    command: Sequence[str],
    environment: Mapping[str, str],
    files: Mapping[str, str],
    timeout_s: float,
    bytes_max: int,
) -> str:
    """Run a program in the sandbox, and return the end of its output."""
    output = bytearray()
    start = partial(store.helper.start, "sandbox", command=command, environment=environment, files=files)
    try:
        await asyncio.to_thread(store.directory.mkdir, 0o700, parents=True, exist_ok=True)
        async with asyncio.timeout(timeout_s), start() as job:
            job.close_input()
            while chunk := await job.read():
                output += chunk
                del output[:-bytes_max]
            await job.wait()
    except TimeoutError:
        raise GitFailed(f"it has not ended within {timeout_s:g} s") from None
    except (StorageError, OSError) as error:
        cause = str(error).removeprefix("sandbox failed: ").partition("; fatal: Could not read from remote")[0]
        cause = redact(cause)  # git quotes the URLs of proxies and redirects
        remedy = next((f": {remedy}" for pattern, remedy in REMEDIES.items() if re.search(pattern, cause)), "")
        raise GitFailed(cause[:SUMMARY_CHARACTERS_MAX].rstrip(".") + remedy) from error
    return output.decode(errors="replace")
