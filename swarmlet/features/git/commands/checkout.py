"""Check out one commit in the sandbox, decrypt its SOPS files, and keep its Compose project inside the checkout.

The sandbox is what protects the host. The checks here turn an attempt to leave the checkout into a clear error.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from swarmlet.compose import BuildSpec, ComposeInputs
from swarmlet.compose.service.build import IMAGE_CONTEXT, SERVICE_CONTEXT
from swarmlet.errors import SwarmletError, escape_unprintable, quote_for_message
from swarmlet.features.git.commands.no_network import forbid_sockets
from swarmlet.features.git.core.failures import describe_git_failure, is_access_denied
from swarmlet.features.git.core.runs import RunRequest
from swarmlet.features.images.building.context import IGNORE_FILES
from swarmlet.features.volumes.storage.helper.jail import DATA, SANDBOX_DATA_MIB, SANDBOX_FILES_MAX
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE
from swarmlet.model.deployments import MESSAGE_CHARACTERS_MAX

ROOT = Path(DATA, "repository")
COMMAND_TIMEOUT_S = 300.0
SHA1_CHARACTERS = 40
LFS_POINTER_START = "version https://git-lfs.github.com/spec/v1"
SOPS_MARK = "ENC[AES256_GCM,"
SOPS_ENVIRONMENT = {
    "SOPS_AGE_KEY_FILE": f"{PRIVATE}/age_key",
    "SOPS_DECRYPTION_ORDER": "age",
    "SOPS_DISABLE_VERSION_CHECK": "1",
}


class FetchFailed(SwarmletError):
    """The repository could not be read this time."""


class BranchMoved(SwarmletError):
    """The commit is no longer the newest of its branch."""


class CommitRejected(SwarmletError):
    """The commit cannot be deployed. The message names at most a path, so every reader of the stack may see it."""


class CommitDetails(NamedTuple):
    """What the history shows of a commit."""

    author: str = ""
    message: str = ""


class SpecialFiles(NamedTuple):
    """The files of a checkout whose content is not what the repository has, or means to have."""

    lfs_pointers: list[Path]
    decrypted: list[Path]
    """The SOPS files that now hold plaintext. No build may get them, since `COPY . .` would publish them."""


def fetch_commit(request: RunRequest) -> CommitDetails:
    """Fetch the commit into a new repository in `ROOT`."""
    ROOT.mkdir()
    object_format = "sha1" if len(request.commit) == SHA1_CHARACTERS else "sha256"
    _git(request, "init", "--quiet", f"--object-format={object_format}")
    _git(request, "remote", "add", "origin", request.options.url)
    # By name and not by hash, so that a run never deploys what has been replaced since the poll.
    _git(request, "fetch", "--quiet", "--depth=1", "--no-tags", "origin", request.ref)
    if _git(request, "rev-parse", "FETCH_HEAD").strip() != request.commit:
        raise BranchMoved("a newer commit has replaced it")

    log_entry = _git(request, "log", "--max-count=1", "--no-show-signature", "--format=%an%n%s", "FETCH_HEAD", "--")
    author, _, message = log_entry.rstrip("\n").partition("\n")
    return CommitDetails(_shorten(author), _shorten(message))


def check_out(request: RunRequest) -> SpecialFiles:
    """Fill `ROOT` with the fetched files, decrypt those for this stack, and delete all credentials."""
    _git(request, "checkout", "--quiet", "--detach", "FETCH_HEAD")
    if (ROOT / ".gitmodules").exists():
        _git(request, "submodule", "--quiet", "update", "--init", "--recursive", "--depth=1")
    candidates = [ROOT / name for name in _list_files_with(LFS_POINTER_START)]
    lfs_pointers = [path for path in candidates if _is_lfs_pointer(path)]

    # A SOPS file names the public keys (recipients) for which it is encrypted.
    mentions = _list_files_with(request.age_recipient) if request.may_decrypt else []
    sops_names = [name for name in mentions if _is_sops_file(ROOT / name)]  # .sops.yaml only names the key
    for name in sops_names:
        _decrypt(ROOT / name, name)

    shutil.rmtree(PRIVATE)
    for path in list(ROOT.rglob(".git")):  # it differs with each commit, and would change each build's sources
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    return SpecialFiles(lfs_pointers, [ROOT / name for name in sops_names])


def require_inside(folder: Path, names: Iterable[str | Path], stack: str) -> None:
    """Raise `CommitRejected` if a path, relative to a folder, leads out of the checkout."""
    for name in names:
        if name != os.devnull and not resolve_path(folder, name).is_relative_to(ROOT):
            cause = f"{quote_for_message(str(name))} leads outside the repository"
            remedy = (
                f"name a path inside it, or for secrets use 'swarmlet env set --stack {stack}' or an external secret"
            )
            raise CommitRejected(f"{cause}: {remedy}")


def resolve_path(folder: Path, name: str | Path) -> Path:
    """Return the file that a project's path leads to, through all links."""
    path = folder / os.path.expanduser(name)  # noqa: PTH111 - `Path.expanduser` fails for an unknown user
    return Path(os.path.realpath(path))


def list_build_contexts(build: BuildSpec) -> list[str]:
    """Return the directories that a build reads: its context first, and then the additional ones."""
    other_kinds = (IMAGE_CONTEXT, SERVICE_CONTEXT)
    additional = [source for source in build.contexts.values() if not source.startswith(other_kinds)]
    return [build.context, *additional]


def list_build_files(build: BuildSpec) -> Iterator[Path]:
    """Yield the files that a build may open by name, relative to the project. Links in a context are not followed."""
    dockerfiles = [build.dockerfile] if build.dockerfile else ["Dockerfile", "Containerfile"]
    own_ignore_files = [f"{name}.dockerignore" for name in dockerfiles]
    for context in list_build_contexts(build):
        for name in (*dockerfiles, *own_ignore_files, *IGNORE_FILES):
            yield Path(context, name)
    for secret in build.secrets.values():
        if secret.file:
            yield Path(secret.file)


def list_project_files(given: ComposeInputs) -> list[str]:
    """Return the names of the Compose files, and of the files whose content the parser has taken."""
    compose_files = [source.filename for source in given.sources]
    return [".env", *compose_files, *given.files, *given.contents]


def require_decrypted(given: ComposeInputs, request: RunRequest) -> None:
    """Raise `CommitRejected` if the project uses a SOPS file that this run may not or cannot decrypt."""
    for name in list_project_files(given):
        path = Path(given.folder, name)
        if not (path.is_file() and _is_sops_file(path)):
            continue
        if not request.may_decrypt:
            cause = f"{quote_for_message(name)} is encrypted, and previews do not get the SOPS key of {request.source}"
            raise CommitRejected(f"{cause}: see 'swarmlet git connect --preview-secrets'")
        remedy = f"add the recipient {request.age_recipient}"
        raise CommitRejected(f"{quote_for_message(name)} is encrypted for other keys: {remedy}")


def _shorten(text: str) -> str:
    """Escape a text and limit its length. The second cut is needed because escaping can lengthen it."""
    return escape_unprintable(text[:MESSAGE_CHARACTERS_MAX])[:MESSAGE_CHARACTERS_MAX]


def _is_lfs_pointer(path: Path) -> bool:
    """Return whether a file begins as https://github.com/git-lfs/git-lfs/blob/main/docs/spec.md requires."""
    with path.open("rb") as file:
        return file.read(len(LFS_POINTER_START)) == LFS_POINTER_START.encode()


def _is_sops_file(path: Path) -> bool:
    content = path.read_bytes()
    return SOPS_MARK.encode() in content and b"lastmodified" in content


def _decrypt(path: Path, name: str) -> None:
    """Decrypt a SOPS file in place. `name` is its path for messages."""
    if not (sops := shutil.which("sops")):
        raise CommitRejected(f"{quote_for_message(name)} needs sops: install it in /usr/local/bin on every voter")
    # sops goes by the extension, and takes `.env.production` for binary.
    is_env_file = b"\nsops_lastmodified=" in path.read_bytes()
    types = ("--input-type=dotenv", "--output-type=dotenv") if is_env_file else ()
    command = (sops, "--config=/dev/null", "--decrypt", "--in-place", *types, str(path))
    # sops gets no network: a file may name key services at any address, and requests to loopback would bypass a proxy.
    done = _run(*command, env=SOPS_ENVIRONMENT, confine=forbid_sockets)
    if done.returncode:
        print(done.stderr)
        raise CommitRejected(f"sops cannot decrypt {quote_for_message(name)}: edit it only with sops")


def _list_files_with(text: str) -> list[str]:
    """Return the tracked files that contain a text. git leaves out symbolic links."""
    done = _run("git", "grep", "--recurse-submodules", "-lzF", "-e", text, "--", ".")
    return done.stdout.split("\0")[:-1]


def _git(request: RunRequest, *arguments: str) -> str:
    """Run git and return its output. Raises `CommitRejected` for a lasting failure, and otherwise `FetchFailed`."""
    done = _run("git", *arguments)
    if done.returncode == 0:
        return done.stdout

    # Commands that contact a server may quote its error page, so their output stays out of the log.
    has_contacted_server = arguments[0] in ("fetch", "submodule")
    if not has_contacted_server:
        print(done.stderr)
    if any(text in done.stderr for text in ("No space left", "Out of memory", "unable to write")):
        limits = f"{SANDBOX_DATA_MIB} MiB or {SANDBOX_FILES_MAX:,} files"
        raise CommitRejected(f"its checkout has more than {limits}: deploy it from CI, or move the stack's files")
    if "transport '" in done.stderr:  # as in "transport 'file' not allowed"
        raise CommitRejected("a submodule's URL is not allowed: use HTTPS, SSH or a relative URL")
    if arguments[0] == "submodule":
        raise _describe_submodule_failure(done.stderr, request.source)
    if has_contacted_server:
        raise FetchFailed(str(describe_git_failure(done.stderr, request.source)))
    raise FetchFailed(f"'git {arguments[0]}' has failed")


def _describe_submodule_failure(errors: str, source: str) -> SwarmletError:
    path = re.search(rf"(?m)^fatal: clone of .* into submodule path '{ROOT}/(.*)' failed$", errors)
    subject = f"the submodule {quote_for_message(path[1])}" if path else "a submodule"
    if is_access_denied(errors):
        command = f"swarmlet git connect {source} --submodule OWNER/NAME"
        remedy = f"if it is on the same server, give it a relative URL and run '{command}'"
        return CommitRejected(
            f"{subject} cannot be read. The token and the key go only to listed repositories: {remedy}"
        )
    return FetchFailed(f"{subject} cannot be fetched: {describe_git_failure(errors, source)}")


def _run(
    *command: str, env: dict[str, str] | None = None, confine: Callable[[], None] | None = None
) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            cwd=ROOT,
            env=env,
            preexec_fn=confine,
            capture_output=True,
            errors="replace",
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise FetchFailed(f"{command[1]} has not ended within {COMMAND_TIMEOUT_S:g} s") from None
