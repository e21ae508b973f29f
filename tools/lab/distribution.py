"""Hosts of another Debian release, with its own Python, Podman and libraries, on this machine's kernel.

    scripts/distribution trixie scripts/test tests/node    in a copy of this checkout, set up by `scripts/setup`
    scripts/distribution --bare trixie sh                  on a fresh host with only Python

mmdebstrap builds each release's root directory once, in the cache (`XDG_CACHE_HOME`). Every run gets its own copy and
leaves nothing behind outside the cache.

- Processes, mounts and files end with the run. The network and cgroups are the machine's.
- A run with the checkout has its Git history and shares the cache, so every test can run there.
- Only the environment variables needed to reach mirrors are passed in (`PASSED_ON`).
- A cached root is complete or absent: it is built under a temporary name and a lock, then renamed.
"""

import argparse
import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.workspace import Workspace

CHECKOUT = Path(__file__).resolve().parents[2]
INSIDE = "/swarmlet"
"""The path of the checkout's copy inside a root directory."""
CACHE_INSIDE = "/root/.cache/swarmlet"
"""The path of the shared cache there."""
RELEASES = {"bookworm": "Debian 12", "trixie": "Debian 13"}
ARM64 = "trixie-arm64"
"""Runs only under `lab.emulation`."""
BARE_PACKAGES = ("python3", "ca-certificates", "iproute2", "procps")
DEFAULT_MIRROR = "http://deb.debian.org/debian"
SET_UPS_KEPT = 2
"""Set-up roots cached per release: the newest, and one for an older `requirements-dev.lock`."""
PASSED_ON = re.compile(r"TERM|QEMU_CPU|(https?|no|all)_proxy|PIP_(CERT|INDEX_URL|DEFAULT_TIMEOUT)", re.IGNORECASE)
NOT_COPIED = shutil.ignore_patterns(".git", ".venv", "__pycache__", ".*_cache", ".hypothesis", "node_modules")
SKIPPED = 77
"""The conventional exit status for a skipped test, used if the release is unavailable here."""
CERTIFICATES = Path("etc/ssl/certs/ca-certificates.crt")

# The second shell is PID 1 of the namespace. It stays to reap orphaned processes.
ENTER = """\
set -e
root=$1 folder=$2 cache=$3
shift 3
mount --bind "$root" "$root"
cd "$root"
mount --rbind /sys sys
mount --rbind /dev dev
[ -z "$cache" ] || { mkdir -p root/.cache/swarmlet && mount --bind "$cache" root/.cache/swarmlet; }
mount -t proc proc proc
mount -t tmpfs tmpfs run
mkdir -p run/old run/lock
pivot_root . run/old
umount -l run/old
cd "$folder"
exec /bin/sh -c '"$@"; exit $?' init "$@"
"""


class CantBeHad(Exception):
    """The release is unavailable on this machine. The message gives the reason."""


def _check() -> None:
    if os.geteuid() != 0:
        raise CantBeHad("needs root to create and enter another release's root directory")
    if shutil.which("mmdebstrap") is None and shutil.which("apt-get") is None:
        raise CantBeHad("needs mmdebstrap: install it with apt-get on Debian or Ubuntu")


@contextmanager
def host(release: str, bare: bool = False) -> Iterator[Path]:
    """Yield a private root directory, which contains this checkout unless `bare`. Raises `CantBeHad`."""
    _check()
    workspace = Workspace.create()
    root = workspace.path / "root"
    try:
        with _locked(release) as cache:
            _copy(_bare(cache, release) if bare else _set_up(cache, release), root)
        _acquaint(root)
        if not bare:
            _copy_checkout(root)
        yield root
    finally:
        workspace.close()


def prepared(release: str, kind: str, recipe: str, make: Callable[[Path], None]) -> Path:
    """Return a cached root directory prepared by `make`, for copying. Raises `CantBeHad`.

    It is rebuilt when `recipe` changes.
    """
    _check()
    with _locked(release) as cache:
        root = cache / f"{kind}-{hashlib.sha256(recipe.encode()).hexdigest()[:16]}"
        if not root.exists():
            for old in cache.glob(f"{kind}-*"):
                shutil.rmtree(old)
            bare = _bare(cache, release)
            _say(f"preparing {root}")
            with _made_beside(root) as new:
                _copy(bare, new)
                _acquaint(new)
                make(new)
        return root


def enter(root: Path, folder: str = "/", cache: Path | None = None) -> list[str]:
    """Return the command prefix that runs a command in `root`. SIGKILL to that process kills all its children.

    `cache` shares the cached roots with tests that run inside.
    """
    environment = {name: value for name, value in os.environ.items() if PASSED_ON.fullmatch(name)}
    environment |= {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    environment |= {"LANG": "C.UTF-8"}
    return [
        *("env", "-i", *(f"{name}={value}" for name, value in environment.items())),
        *("unshare", "--mount", "--pid", "--fork", "--kill-child", "--propagation", "private"),
        *("sh", "-c", ENTER, "enter", str(root), folder, str(cache or "")),
    ]


def _bare(cache: Path, release: str) -> Path:
    root = cache / "bare"
    if not root.exists():
        _say(f"creating a root directory of {release} in {root}")
        if shutil.which("mmdebstrap") is None:
            _say("installing the Debian package mmdebstrap")
            _run("apt-get", "update", "-qq")
            _run("apt-get", "install", "-y", "-qq", "--no-install-recommends", "mmdebstrap", "debian-archive-keyring")
        with _made_beside(root) as new:
            suite, _, architecture = release.partition("-")
            options = ["--quiet", "--variant=minbase", f"--include={','.join(BARE_PACKAGES)}"]
            options += [f"--architectures={architecture}", "--skip=check/qemu"] if architecture else []
            _run("mmdebstrap", *options, suite, str(new), find_mirror())
    return root


def _set_up(cache: Path, release: str) -> Path:
    """Return a root with the Debian packages and the `.venv` that `scripts/setup` installs."""
    recipe = ("scripts/setup", "requirements-dev.lock")
    stamp = hashlib.sha256(b"".join((CHECKOUT / name).read_bytes() for name in recipe)).hexdigest()[:16]
    root = cache / f"set-up-{stamp}"
    former = sorted(cache.glob("set-up-*"), key=lambda path: path.stat().st_mtime)
    if not root.exists():
        nearest = former[-1] if former else _bare(cache, release)
        _say(f"setting this checkout up on {RELEASES[release]} in {root}")
        with _made_beside(root) as new:
            _copy(nearest, new)
            _acquaint(new)
            _copy_checkout(new)
            _run(*enter(new, INSIDE), "scripts/setup")
        for old in former[: 1 - SET_UPS_KEPT]:
            shutil.rmtree(old)
    root.touch()
    return root


def _acquaint(root: Path) -> None:
    """Configure name resolution and trusted certificates in a root."""
    shutil.copy("/etc/resolv.conf", root / "etc/resolv.conf")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
    if (Path("/") / CERTIFICATES).exists():
        shutil.copy(Path("/") / CERTIFICATES, root / CERTIFICATES)


def _copy(source: Path, target: Path) -> None:
    _run("cp", "--archive", "--reflink=auto", str(source), str(target))


def _copy_checkout(root: Path) -> None:
    """Copy the checkout into a root, replacing any earlier copy but keeping its virtual environment."""
    inside = root / INSIDE.lstrip("/")
    for old in inside.glob("*"):
        if old.name != ".venv":
            shutil.rmtree(old) if old.is_dir() and not old.is_symlink() else old.unlink()
    shutil.copytree(CHECKOUT, inside, symlinks=True, dirs_exist_ok=True, ignore=NOT_COPIED)


def find_mirror() -> str:
    """Return the Debian mirror in this machine's apt sources. An Ubuntu machine lists none."""
    sources = [Path("/etc/apt/sources.list"), *Path("/etc/apt/sources.list.d").glob("*")]
    written = "\n".join(source.read_text() for source in sources if source.is_file())
    found = re.search(r"^(?:URIs:|deb\s+(?:\[.*?\]\s+)?)\s*(\S+/debian/?)(?:\s|$)", written, re.MULTILINE)
    return found.group(1) if found else DEFAULT_MIRROR


def find_cache() -> Path:
    """Return the directory that a run with the checkout shares with this machine."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "swarmlet"


@contextmanager
def _locked(release: str) -> Iterator[Path]:
    """Lock and yield the release's cache directory."""
    cache = find_cache() / release
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield cache


@contextmanager
def _made_beside(place: Path) -> Iterator[Path]:
    new = place.with_name("new")
    shutil.rmtree(new, ignore_errors=True)
    yield new
    new.rename(place)


def _run(*argv: str) -> None:
    """Run a command whose output and errors are shown to the user."""
    if subprocess.run(argv, stdin=subprocess.DEVNULL, check=False).returncode != 0:
        raise CantBeHad(f"{argv[0] if argv[0] != 'env' else 'scripts/setup'} failed there, see above")


def _say(text: str) -> None:
    print(f"distribution: {text}", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/distribution", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--bare", action="store_true", help="without this checkout and its dependencies")
    parser.add_argument("release", choices=(*RELEASES, ARM64))
    parser.add_argument("command", nargs=argparse.REMAINDER)
    given = parser.parse_args()
    try:
        with host(given.release, given.bare) as root:
            entered = enter(root) if given.bare else enter(root, INSIDE, find_cache())
            return subprocess.run([*entered, *(given.command or ["sh"])], check=False).returncode
    except CantBeHad as reason:
        _say(f"{given.release} is unavailable: {reason}")
        return SKIPPED


if __name__ == "__main__":
    sys.exit(main())
