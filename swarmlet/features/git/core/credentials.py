"""git's configuration, which gives the token and the deploy key only to the repositories that an admin has named.

Anyone who can push chooses the submodules, and a token or a key often opens more repositories than the followed one.
Paths are compared whole, so neither `shop-private` nor `shop.git/../private.git` passes for `shop`.

Sources: gitcredentials(7), and `http.<url>.*` in git-config(1).
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from urllib.parse import quote, unquote

from swarmlet.errors import Remedy
from swarmlet.features.git.core.remotes import GitFailed, Remote, split_login

UNLISTED_MARK = "swarmlet: the repository is not listed"
"""What git prints in place of connecting to another repository over SSH."""
_PROJECT = re.compile(r"/?[\w~][\w./~+-]{0,199}", re.ASCII)
_SSH_WRAPPER = """\
# git passes [-o SendEnv=GIT_PROTOCOL] [-p PORT] DESTINATION COMMAND.
port=22
if [ "$1" = -o ]; then shift 2; fi
if [ "$1" = -p ]; then port=$2; shift 2; fi
if [ "$port" = {port} ] && [ "$1" = {destination} ]; then
  case $2 in {commands}) exec {ssh} -o SendEnv=GIT_PROTOCOL -p {port} -- {destination} "$2";; esac
fi
"""
REFUSING_SSH_WRAPPER = f"echo '{UNLISTED_MARK}' >&2\nexit 1\n"


def check_submodules(submodules: Sequence[str]) -> None:
    """Raise `GitFailed` unless each submodule is given as a repository's path."""
    if not all(map(_PROJECT.fullmatch, submodules)):
        remedy = Remedy("give a repository's path on the same server, such as team/theme", "options.submodules")
        raise GitFailed("a submodule is malformed", remedy)


def list_projects(remote: Remote, submodules: Sequence[str]) -> list[str]:
    """Return the paths of the repositories that get the credentials. Raises `GitFailed` for a malformed one."""
    check_submodules(submodules)
    listed = [submodule.strip("/").removesuffix(".git") for submodule in submodules]
    return [remote.project, *listed]


def format_token_files(remote: Remote, projects: Sequence[str], token: str, store_path: str) -> tuple[str, str]:
    """Return the sections of git's configuration for a token, and the content of the file at `store_path`."""
    user, password = split_login(token)
    origin_with_login = remote.origin.replace("://", f"://{quote(user, safe='')}:{quote(password, safe='')}@")
    config = "[credential]\nuseHttpPath = true\n"
    store = ""
    for path in _spell_paths(projects):
        url = f"{remote.origin}/{path}"
        # git applies a config section also to longer paths, and a stored credential also to an empty path. Together
        # they match only this exact path.
        config += f'[credential "{url}"]\nhelper = store --file={store_path}\n'
        store += f"{origin_with_login}/{path}\n"
        # Once curl has the token, it also gives it to the target of a redirect.
        config += f'[http "{url}"]\nfollowRedirects = false\n'
    return config, store


def format_ssh_wrapper(remote: Remote, projects: Sequence[str], ssh: Sequence[str]) -> str:
    """Return the shell script that git runs in place of ssh. It runs the command `ssh` only for the given projects."""
    host = remote.host.strip("[]")
    commands = []
    for path in _spell_paths(projects):
        # git decodes the path of an ssh:// URL, and passes that of HOST:PATH as it is.
        spellings = (path, f"{path}/", f"/{unquote(path)}", f"/{unquote(path)}/")
        commands += [shlex.quote(f"git-upload-pack '{spelling}'") for spelling in spellings]
    accepting = _SSH_WRAPPER.format(
        port=int(remote.port or 22),
        destination=shlex.quote(f"{remote.user}@{host}" if remote.user else host),
        commands="|".join(commands),
        ssh=shlex.join(ssh),
    )
    return accepting + REFUSING_SSH_WRAPPER


def _spell_paths(projects: Sequence[str]) -> Iterator[str]:
    """Yield each project with and without `.git`, which servers take for the same repository."""
    for project in dict.fromkeys(projects):
        yield project
        yield f"{project}.git"
