"""Check out one commit in the sandbox, decrypt its SOPS files, and keep its Compose project inside the checkout.

The sandbox is what protects the host. The checks here turn an attempt to leave the checkout into a clear error.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from swarmlet.compose import ComposeInputs, ParsedStack
from swarmlet.compose.service.build import IMAGE_CONTEXT, SERVICE_CONTEXT
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.features.git.commands.no_network import forbid_sockets
from swarmlet.features.git.core.failures import describe_git_failure, is_access_denied
from swarmlet.features.git.core.runs import RunRequest
from swarmlet.features.images.building.context import IGNORE_FILES
from swarmlet.features.volumes.storage.helper.jail import DATA, SANDBOX_DATA_MIB, SANDBOX_FILES_MAX
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE

ROOT = Path(DATA, "repository")
COMMAND_TIMEOUT_S = 300.0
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


def check_out(request: RunRequest) -> None:
    """Fill `ROOT` with the commit's files, and delete all credentials."""
    ROOT.mkdir()
    _git("init", "--quiet", f"--object-format={'sha1' if len(request.commit) == 40 else 'sha256'}")
    _git("remote", "add", "origin", request.options.url)
    # By name and not by hash, so that a run never deploys what has been replaced since the poll.
    _git("fetch", "--quiet", "--depth=1", "--no-tags", "origin", request.ref)
    if _git("rev-parse", "FETCH_HEAD").strip() != request.commit:
        raise BranchMoved("a newer commit has replaced it")
    _git("checkout", "--quiet", "--detach", "FETCH_HEAD")
    if (ROOT / ".gitmodules").exists():
        _git("submodule", "--quiet", "update", "--init", "--recursive", "--depth=1")
    if _list_files_with("filter=lfs", "*.gitattributes"):
        print("warning: files in Git LFS are not fetched, and hold only their pointers")
    for name in _list_files_with(request.age_recipient):
        _decrypt(ROOT / name, name)
    shutil.rmtree(PRIVATE)
    for path in list(ROOT.rglob(".git")):  # it would change each build's sources
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def require_inside(folder: Path, names: Iterable[str | Path]) -> None:
    """Raise `CommitRejected` if a path, relative to a folder, leads out of the checkout."""
    for name in names:
        path = folder / os.path.expanduser(name)  # noqa: PTH111 - `Path.expanduser` fails for an unknown user
        if name != os.devnull and not Path(os.path.realpath(path)).is_relative_to(ROOT):
            cause = f"{quote_for_message(str(name))} leads outside the repository"
            raise CommitRejected(f"{cause}: commit the file itself, or use 'swarmlet stack env' or an external secret")


def list_build_paths(parsed: ParsedStack) -> Iterator[Path]:
    """Yield the paths that builds open, relative to the project. Links inside a context are never followed."""
    for build in parsed.all_builds.values():
        others = (
            source for source in build.contexts.values() if not source.startswith((IMAGE_CONTEXT, SERVICE_CONTEXT))
        )
        dockerfiles = [build.dockerfile] if build.dockerfile else ["Dockerfile", "Containerfile"]
        names = (".", *dockerfiles, *(f"{name}.dockerignore" for name in dockerfiles), *IGNORE_FILES)
        yield from (Path(context, name) for context in (build.context, *others) for name in names)
        yield from (Path(secret.file) for secret in build.secrets.values() if secret.file)


def require_decrypted(given: ComposeInputs, recipient: str) -> None:
    """Raise `CommitRejected` if the project uses a SOPS file that is not for this stack."""
    for name in (".env", *(source.filename for source in given.sources), *given.files, *given.contents):
        path = Path(given.folder, name)
        if path.is_file() and _is_sops_file(path):
            raise CommitRejected(
                f"{quote_for_message(name)} is encrypted for other keys: add the recipient {recipient}"
            )


def _is_sops_file(path: Path) -> bool:
    content = path.read_bytes()
    return SOPS_MARK.encode() in content and b"lastmodified" in content


def _decrypt(path: Path, name: str) -> None:
    if not _is_sops_file(path):  # such as .sops.yaml
        return
    if not (sops := shutil.which("sops")):
        raise CommitRejected(f"{quote_for_message(name)} needs sops: install it in /usr/local/bin on every voter")
    # sops goes by the extension, and takes `.env.production` for binary.
    is_env_file = b"\nsops_lastmodified=" in path.read_bytes()
    types = ("--input-type=dotenv", "--output-type=dotenv") if is_env_file else ()
    command = (sops, "--config=/dev/null", "--decrypt", "--in-place", *types, str(path))
    # A file may name key services at any address, and sops would send no request for loopback to a proxy.
    done = _run(*command, env=SOPS_ENVIRONMENT, confine=forbid_sockets)
    if done.returncode:
        print(done.stderr)
        raise CommitRejected(f"sops cannot decrypt {quote_for_message(name)}: edit it only with sops")


def _list_files_with(text: str, pattern: str = ".") -> list[str]:
    """Return the tracked files that contain a text. git leaves out symbolic links."""
    done = _run("git", "grep", "--recurse-submodules", "-lzF", "-e", text, "--", pattern)
    return done.stdout.split("\0")[:-1]


def _git(*arguments: str) -> str:
    done = _run("git", *arguments)
    if done.returncode == 0:
        return done.stdout
    # The output of these may quote a server's error page.
    has_called_out = arguments[0] in ("fetch", "submodule")
    if not has_called_out:
        print(done.stderr)
    if any(text in done.stderr for text in ("No space left", "Out of memory", "unable to write")):
        limits = f"{SANDBOX_DATA_MIB} MiB or {SANDBOX_FILES_MAX:,} files"
        raise CommitRejected(f"its checkout has more than {limits}: deploy it from CI, or move the stack's files")
    if "transport '" in done.stderr:
        raise CommitRejected("a submodule's URL is not allowed: use HTTPS, SSH or a relative URL")
    if arguments[0] == "submodule":
        raise _describe_submodule_failure(done.stderr)
    raise FetchFailed(describe_git_failure(done.stderr) if has_called_out else f"'git {arguments[0]}' has failed")


def _describe_submodule_failure(errors: str) -> SwarmletError:
    path = re.search(rf"(?m)^fatal: clone of .* into submodule path '{ROOT}/(.*)' failed$", errors)
    subject = f"the submodule {quote_for_message(path[1])}" if path else "a submodule"
    if is_access_denied(errors):
        remedy = "if it is on the same server, follow with --submodule OWNER/NAME (its URL must be relative)"
        return CommitRejected(
            f"{subject} cannot be read. The token and the key go only to listed repositories: {remedy}"
        )
    return FetchFailed(f"{subject} cannot be fetched: {describe_git_failure(errors)}")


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
