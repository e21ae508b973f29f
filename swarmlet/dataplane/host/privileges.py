"""Privilege dropping: a data plane started by root switches to a dedicated user before it reads any client data.

- It keeps two network capabilities and can gain no others. Its workers, successors, `nft` and `ip` inherit only
  those (capabilities(7), the ambient set).
- It owns one directory, `dataplane` in the data directory. It cannot enter the data directory, so it uses its own as
  the working directory. The agent finds its socket through a symbolic link.
- Root opens nothing in that directory and follows no links there.
- If only root can read swarmlet or Python, the process keeps the capability to read all files and logs that.
"""

import ctypes
import os
import stat
import struct
import sys
from collections.abc import Collection
from pathlib import Path

import msgpack

from swarmlet._util.interpreter import prctl
from swarmlet.dataplane.protocol.messages import SOCKET_NAME

DATA_PLANE_UID = 65_521
"""The UID and GID. Neither Debian nor systemd assigns this number to an account (https://systemd.io/UIDS-GIDS)."""
DIRECTORY_NAME = "dataplane"
WORKING_DIRECTORY = Path()
"""The data plane's user cannot enter the data directory, so it reaches its own directory only as `.`."""

CAP_DAC_READ_SEARCH = 2
CAP_NET_BIND_SERVICE = 10
CAP_NET_ADMIN = 12
CAPABILITY_VERSION = 0x20080522
PR_SET_KEEPCAPS = 8
PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38
PR_CAP_AMBIENT = 47
PR_CAP_AMBIENT_RAISE = 2


def drop_privileges(directory: Path) -> Path:
    """Switch from root to the data plane's user, and return the directory for the process's files.

    Call it before any thread is started. Raises `OSError`.
    """
    os.umask(0o077)
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    if os.geteuid() == DATA_PLANE_UID:
        return WORKING_DIRECTORY  # a worker or successor that has already dropped privileges
    can_switch_user = os.geteuid() == 0 and _user_exists()
    if not can_switch_user:
        return directory
    _make_own_directory(directory)
    os.chdir(directory / DIRECTORY_NAME)
    # If only root can read swarmlet or Python, later imports need the capability to read all files.
    read_capabilities = () if _is_world_readable() else (CAP_DAC_READ_SEARCH,)
    permitted_capabilities = _capabilities("CapPrm")
    _become_user({CAP_NET_ADMIN, CAP_NET_BIND_SERVICE, *read_capabilities} & permitted_capabilities)
    return WORKING_DIRECTORY


def find_data_plane_uid() -> int:
    """Return the user that a data plane started by this process runs as."""
    return DATA_PLANE_UID if os.geteuid() == 0 and _user_exists() else os.geteuid()


def describe_excess_privileges() -> str:
    """Describe the privileges that this process could not drop, or return "" if there are none."""
    if os.geteuid() == 0:
        return f"it runs as root, because this user namespace has no user {DATA_PLANE_UID}"
    if CAP_DAC_READ_SEARCH in _capabilities("CapPrm"):
        return "it can read all files, because only root can read swarmlet or Python: install them in /opt, umask 022"
    return ""


def can_read_installation(pid: int) -> bool:
    """Return whether a data plane process can read this installation. Raises `OSError` if it has exited."""
    return os.geteuid() != 0 or _is_world_readable() or CAP_DAC_READ_SEARCH in _capabilities("CapPrm", str(pid))


def _user_exists() -> bool:
    """Return whether the UID is mapped. A user namespace may contain only root (user_namespaces(7))."""
    mapping = Path("/proc/self/uid_map")
    if not mapping.exists():  # the kernel has no user namespaces
        return True
    ranges = (map(int, line.split()) for line in mapping.read_text().splitlines())
    return any(first <= DATA_PLANE_UID < first + count for first, _, count in ranges)


def _is_world_readable() -> bool:
    """Return whether every user can read swarmlet, Python and its libraries, judging by one file of each."""
    files = [Path(path) for path in (__file__, os.__file__, msgpack.__file__, sys.executable)]
    for file in (*files, *map(Path.resolve, files)):
        if not file.stat().st_mode & stat.S_IROTH:
            return False
        if not all(folder.stat().st_mode & stat.S_IXOTH for folder in file.parents):
            return False
    return True


def _make_own_directory(data_directory: Path) -> None:
    """Create the process's directory, and the link by which the agent finds its socket."""
    own_directory = data_directory / DIRECTORY_NAME
    socket = data_directory / SOCKET_NAME
    temporary_link = data_directory / f"{SOCKET_NAME}.{os.getpid()}"
    own_directory.mkdir(exist_ok=True)
    os.chown(own_directory, DATA_PLANE_UID, DATA_PLANE_UID)
    if not socket.is_symlink():
        temporary_link.unlink(missing_ok=True)
        temporary_link.symlink_to(Path(DIRECTORY_NAME, SOCKET_NAME))
        temporary_link.replace(socket)


def _become_user(capabilities: Collection[int]) -> None:
    """Switch to the data plane's user and group, keeping only the given capabilities."""
    # Shrink the bounding set, so that the other capabilities can never be regained.
    for capability in _capabilities("CapBnd").difference(capabilities):
        prctl(PR_CAPBSET_DROP, capability)
    prctl(PR_SET_KEEPCAPS, 1)
    os.setgroups([])
    os.setresgid(DATA_PLANE_UID, DATA_PLANE_UID, DATA_PLANE_UID)
    os.setresuid(DATA_PLANE_UID, DATA_PLANE_UID, DATA_PLANE_UID)

    # Changing the user has cleared the effective set. The ambient set passes capabilities on to child processes.
    mask = sum(1 << bit for bit in capabilities)
    header = struct.pack("Ii", CAPABILITY_VERSION, 0)
    sets = struct.pack("6I", mask, mask, mask, 0, 0, 0)  # effective, permitted, inheritable; low words, then high
    if ctypes.CDLL(None, use_errno=True).capset(header, sets):
        raise OSError(ctypes.get_errno(), f"capset: {os.strerror(ctypes.get_errno())}")
    for capability in capabilities:
        prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, capability)


def _capabilities(kind: str, process: str = "self") -> set[int]:
    """Read a process's capability set, named as in proc_pid_status(5)."""
    status = Path("/proc", process, "status").read_text()
    hex_digits = status.partition(f"{kind}:")[2].split()[0]
    mask = int(hex_digits, 16)
    return {bit for bit in range(mask.bit_length()) if mask >> bit & 1}
