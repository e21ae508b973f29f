"""Confinement of the programs that handle untrusted data: rsync, tar, btrfs receive, restic and git.

All but git run as root, and each has had bugs that let a peer or an archive reach other paths. The jail makes such
bugs harmless: its root holds one directory of one volume at `/data`, on which device nodes do not work, and the host's
programs read-only. It has its own processes, no network, and only the capabilities needed to restore files.
"""

import os
import resource
import signal
from collections.abc import Collection, Mapping
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.linux import (
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    MS_PRIVATE,
    MS_RDONLY,
    MS_REC,
    MS_REMOUNT,
    PR_SET_PDEATHSIG,
    bind,
    call,
    mount,
)

DATA = "/data"
CACHE = "/cache"
CLONE_NEWNS = 1 << 17
CLONE_NEWIPC = 1 << 27
CLONE_NEWUSER = 1 << 28
CLONE_NEWPID = 1 << 29
CLONE_NEWNET = 1 << 30
PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38
SIGKILL = 9
CAP_CHOWN = 0
CAP_DAC_OVERRIDE = 1
CAP_FOWNER = 3
CAP_FSETID = 4
CAP_SYS_CHROOT = 18
CAP_SYS_ADMIN = 21
CAP_MKNOD = 27
CAP_SETFCAP = 31
# What a root program needs to restore files with their owners, modes, device nodes and file capabilities.
FILE_CAPABILITIES = (CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_FSETID, CAP_MKNOD, CAP_SETFCAP)
# Host paths that a confined program sees read-only. It sees `NETWORK_PATHS` only if it gets the network.
PROGRAM_PATHS = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache")
NETWORK_PATHS = (
    "/etc/resolv.conf",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/ssl/certs",
    "/etc/pki/tls/certs",
)
DEVICES = ("/dev/null", "/dev/urandom")
# The sandbox (`enter_sandbox`) is the variant for programs that need neither root nor a volume.
SANDBOX_UID = 65_123
"""In the range that systemd keeps for services without an account."""
SANDBOX_MEMORY_BYTES = 1 << 30
SANDBOX_DATA_MIB = 512
SANDBOX_FILES_MAX = 200_000


def enter_jail(
    path: Path,
    *,
    is_writable: bool,
    capabilities: Collection[int] = FILE_CAPABILITIES,
    network_files: Mapping[str, str] | None = None,
    programs: Collection[str] = (),
    cache: Path | None = None,
) -> None:
    """Continue in a child process that sees `path` as `/data`. The calling process exits with the child's status.

    Args:
        capabilities: The capabilities that a program keeps when it is executed.
        network_files: Files to create, by relative path. If given, the jail also gets the network and `/tmp`.
        programs: Paths to share besides the system's.
        cache: A directory to share as `/cache`, for writing.
    """
    has_network = network_files is not None
    _enter_namespaces(has_network)
    # Open the directories now, because the next mount may hide them.
    source = _open_directory(path)
    cache_source = _open_directory(cache) if cache else None

    # Build the new root on a tmpfs. Any directory would do as its mount point, since the mount is private.
    root = path.parent
    mount("tmpfs", root, MS_NOSUID | MS_NODEV, "tmpfs", "mode=755,size=1m")
    os.chdir(root)
    for name in ("etc", "proc", "tmp"):
        Path(name).mkdir()
    _share_directory(source, "data", is_writable=is_writable)
    if cache_source is not None:
        _share_directory(cache_source, "cache", is_writable=True)

    network_paths = NETWORK_PATHS if has_network else ()
    _share_paths({*PROGRAM_PATHS, *DEVICES, *network_paths, *programs})
    mount("proc", "proc", MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC, "proc", "subset=pid")
    if network_files is not None:
        mount("tmpfs", "tmp", MS_NOSUID | MS_NODEV | MS_NOEXEC, "tmpfs", "size=1g")
        _write_files(network_files)

    _change_root(capabilities)


def enter_sandbox(root: Path, programs: Collection[str]) -> None:
    """Continue in an unprivileged child process that has the network, and sees only programs and an empty `/data`.

    Args:
        root: Any directory that holds no program.
        programs: Paths to share besides the system's.
    """
    _enter_namespaces(has_network=True)
    # When memory runs out, the kernel should kill this process before any other.
    Path("/proc/self/oom_score_adj").write_text("1000")
    os.umask(0o022)
    mount("tmpfs", root, MS_NOSUID | MS_NODEV, "tmpfs", "mode=755,size=1m")
    os.chdir(root)
    Path("data").mkdir()

    options = f"mode=777,size={SANDBOX_DATA_MIB}m,nr_inodes={SANDBOX_FILES_MAX}"
    # MS_NOEXEC is left out, because access(2) would then report executable files as not executable.
    mount("tmpfs", "data", MS_NOSUID | MS_NODEV, "tmpfs", options)
    # Share the host's paths, except for /etc/passwd, which is written below.
    _share_paths({*PROGRAM_PATHS, *DEVICES, *NETWORK_PATHS, *programs} - {"/etc/passwd"})

    # Drop all privileges. Root becomes the sandbox's user, and any other user stays the same.
    user = SANDBOX_UID if os.geteuid() == 0 else os.geteuid()
    _write_files({"etc/passwd": f"sandbox:x:{user}:{user}::{DATA}:/bin/sh\n"})  # ssh needs an account
    _change_root(capabilities=())
    resource.setrlimit(resource.RLIMIT_DATA, (SANDBOX_MEMORY_BYTES, SANDBOX_MEMORY_BYTES))
    os.nice(5)
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)
        call("prctl", PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)  # setuid has cleared the parent-death signal


def _open_directory(path: Path) -> int:
    descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY)
    if Path(f"/proc/self/fd/{descriptor}").readlink() != path:
        raise Refused(f"{path} leads through a symbolic link")
    return descriptor


def _share_directory(descriptor: int, name: str, *, is_writable: bool) -> None:
    """Mount an open directory in the new root, and close it."""
    Path(name).mkdir()
    bind(f"/proc/self/fd/{descriptor}", name, MS_NOSUID | MS_NODEV | MS_NOEXEC | (0 if is_writable else MS_RDONLY))
    os.close(descriptor)


def _enter_namespaces(has_network: bool) -> None:
    """Continue in a child process in new namespaces. The calling process exits with the child's status."""
    _unshare(CLONE_NEWNS | CLONE_NEWIPC | CLONE_NEWPID | (0 if has_network else CLONE_NEWNET))
    # Only a child enters the new PID namespace. As in a shell, its death by signal N becomes the status 128 + N.
    if child := os.fork():
        signal.signal(signal.SIGINT, lambda number, _frame: os.kill(child, number))
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os._exit(status if status >= 0 else 128 - status)
    call("prctl", PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)
    mount("", "/", MS_REC | MS_PRIVATE)


def _write_files(files: Mapping[str, str]) -> None:
    for name, content in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(content)


def _change_root(capabilities: Collection[int]) -> None:
    """Make the working directory the read-only root, and drop all capabilities except the given ones."""
    mount("", ".", MS_REMOUNT | MS_RDONLY | MS_NOSUID | MS_NODEV)
    os.chroot(".")
    os.chdir("/")
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    # Capabilities are numbered within a 64-bit mask.
    for capability in set(range(64)).difference(capabilities):
        try:
            call("prctl", PR_CAPBSET_DROP, capability, 0, 0, 0)
        except PermissionError:
            raise
        except OSError:
            continue  # this kernel has fewer capabilities


def _unshare(namespaces: int) -> None:
    """Create namespaces. An unprivileged user also gets a user namespace, in which it keeps its own ids."""
    uid = os.geteuid()
    gid = os.getegid()
    is_root = uid == 0
    try:
        call("unshare", namespaces | (0 if is_root else CLONE_NEWUSER))
        if not is_root:
            for name, content in (
                ("setgroups", "deny"),
                ("uid_map", f"{uid} {uid} 1"),
                ("gid_map", f"{gid} {gid} 1"),
            ):
                Path("/proc/self", name).write_text(content)
    except OSError as error:
        remedy = "start swarmlet-volumes.socket" if is_root else "allow user namespaces, or run the agent as root"
        raise Refused(f"cannot create the namespaces that confine a program ({error.strerror}): {remedy}") from error


def _share_paths(host_paths: Collection[str]) -> None:
    # Sorting puts parents first, so a path that a parent's mount already shows is skipped.
    for host_path in sorted(host_paths):
        if not strict_paths.exists(Path(host_path.lstrip("/"))):
            _bind_read_only(Path(host_path))


def _bind_read_only(path: Path) -> None:
    """Mount a host path, if it exists, at the same place in the new root, which is the working directory."""
    if not strict_paths.exists(path):
        return
    mount_point = path.relative_to("/")
    mount_point.parent.mkdir(parents=True, exist_ok=True)
    if strict_paths.is_dir(path):
        mount_point.mkdir()
    else:
        mount_point.touch()
    bind(path, mount_point, MS_RDONLY | MS_NOSUID)
