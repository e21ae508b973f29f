"""System calls that Python lacks, and starting processes."""

import ctypes
import fcntl
import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NoReturn

from swarmlet.features.volumes.storage.helper import Refused

MS_RDONLY = 1
MS_NOSUID = 2
MS_NODEV = 4
MS_NOEXEC = 8
MS_REMOUNT = 32
MS_BIND = 1 << 12
MS_REC = 1 << 14
MS_PRIVATE = 1 << 18
PR_SET_PDEATHSIG = 1
BTRFS_MAGIC = 0x9123683E
BTRFS_IOC_FS_INFO = 0x8400941F
EXT4_MAGIC = 0xEF53
XFS_MAGIC = 0x58465342
TMPFS_MAGIC = 0x01021994
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
ENVIRONMENT = {"PATH": PATH, "LC_ALL": "C"}
PACKAGES = {
    "btrfs": "btrfs-progs",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "losetup": "mount",
    "ssh-keyscan": "openssh-client",
}

_libc = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: object) -> None:
    """Call a C function that returns 0 on success. Raises `OSError`."""
    # ctypes would pass a Python integer as a C int, but these functions may expect a long.
    converted = (ctypes.c_ulong(argument) if isinstance(argument, int) else argument for argument in arguments)
    if getattr(_libc, function)(*converted):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


def mount(source: str | Path, target: str | Path, flags: int, kind: str = "", options: str = "") -> None:
    """Call mount(2)."""
    call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())


def bind(source: str | Path, target: str | Path, flags: int) -> None:
    """Bind-mount a path with additional restrictions."""
    mount(source, target, MS_BIND | MS_REC)
    # Restrictions take a second call, a remount. That call replaces the flags, so the present ones are repeated.
    inherited = os.statvfs(target).f_flag & (MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC)
    mount("", target, MS_BIND | MS_REMOUNT | inherited | flags)


def sync_file_system(path: str | Path) -> None:
    """Flush the file system that holds a directory, and raise its write errors."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        call("syncfs", descriptor)
    finally:
        os.close(descriptor)


def is_host_root() -> bool:
    """Return whether this is the host's real root user, who alone may mount a disk."""
    # Only the host's user namespace maps all 2**32 - 1 user ids.
    return os.geteuid() == 0 and Path("/proc/self/uid_map").read_text().split()[2] == str(2**32 - 1)


def is_btrfs(path: Path) -> bool:
    """Return whether a path is on a btrfs file system."""
    return read_file_system_type(path) == BTRFS_MAGIC


def read_btrfs_uuid(path: Path) -> str:
    """Return the id of the btrfs file system that holds a directory, without opening its device."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        info = fcntl.ioctl(descriptor, BTRFS_IOC_FS_INFO, bytes(1024))
    finally:
        os.close(descriptor)
    return str(uuid.UUID(bytes=info[16:32]))  # `fsid` in struct btrfs_ioctl_fs_info_args


def read_file_system_type(path: Path) -> int:
    """Return the magic number of the file system that holds a path."""
    status = (ctypes.c_long * 32)()  # struct statfs, which starts with the type
    call("statfs", os.fsencode(path), status)
    # The type is a 32-bit number in a signed field, so the mask removes any sign extension.
    return int(status[0] & 0xFFFFFFFF)


def fork(work: Callable[[], object]) -> int:
    """Run a function in a child process that dies with this one, and return its process id."""
    if pid := os.fork():
        return pid
    # This is the child, which must never return into the caller's code.
    status = 1
    try:
        call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL.value, 0, 0, 0)
        work()
        status = 0
    except Exception as error:  # noqa: BLE001 - the message is the result of the job
        os.write(2, f"{error}\n".encode(errors="replace"))
    finally:
        os._exit(status)


def find_program(name: str) -> str:
    """Return the path of a system program. Raises `Refused`."""
    if path := shutil.which(name, path=PATH):
        return path
    raise Refused(f"{name} is not installed on this node: run 'apt-get install {PACKAGES.get(name, name)}'")


def run(program: str, *arguments: str | Path) -> str:
    """Run a program and return its output. Raises `Refused`. The client's deadline applies."""
    command = [find_program(program), *arguments]
    process = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, errors="replace", check=False)
    if process.returncode:
        raise Refused(process.stderr.strip() or f"{program} exited with status {process.returncode}")
    return process.stdout.strip()


def execute(program: str, *arguments: str | Path, environment: Mapping[str, str] | None = None) -> NoReturn:
    """Replace this process with a program."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execve(find_program(program), (program, *arguments), {**(environment or {}), **ENVIRONMENT})
