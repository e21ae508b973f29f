"""The CLI on macOS, simulated by removing what only Linux has."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import swarmlet
from tests.cli.cli_builders import RawPeer, an_http_response

# From the "Availability" notes in Python's documentation.
LINUX_ONLY = {
    "os": "O_PATH O_TMPFILE O_DIRECT O_NOATIME pipe2 posix_fadvise posix_fallocate fdatasync memfd_create pidfd_open "
    "eventfd splice copy_file_range sched_getaffinity getxattr setxattr listxattr getrandom setns unshare",
    "socket": "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CORK TCP_QUICKACK SO_PEERCRED SO_MARK SO_BINDTODEVICE "
    "AF_NETLINK AF_PACKET SOCK_NONBLOCK SOCK_CLOEXEC MSG_ERRQUEUE MSG_CMSG_CLOEXEC",
    "signal": "SIGRTMIN SIGRTMAX SIGPWR SIGSTKFLT pidfd_send_signal sigtimedwait sigwaitinfo",
    "resource": "prlimit",
    "time": "CLOCK_BOOTTIME",
    "fcntl": "F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS",
}
AS_ON_MACOS = f"""
import asyncio, socket, sys, urllib.request, zoneinfo  # first, or they would look for parts that only macOS has
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, names in {LINUX_ONLY}.items():
    for name in names.split():
        vars(__import__(module)).pop(name, None)
sys.modules["pyroute2"] = None
sys.platform = "darwin"
import swarmlet._util.syscalls
swarmlet._util.syscalls._libc = None
"""
RUN = "from swarmlet.main.entry import main; main()"
PACKAGE = Path(swarmlet.__file__).parent
CLIENT_SIDE = [
    *(PACKAGE / name for name in ("cli", "client", "features/machines/release")),
    *PACKAGE.glob("features/*/commands*"),
    *PACKAGE.glob("features/*/client*"),
]
IMPORT_ALL = """
import importlib, pkgutil, sys
for name in sys.argv[1:]:
    module = importlib.import_module(f"swarmlet.{name}")
    for child in pkgutil.walk_packages(getattr(module, "__path__", []), f"swarmlet.{name}."):
        importlib.import_module(child.name)
import swarmlet.api.oidc.device_flow, swarmlet.cluster.recovery.backup_decryption, swarmlet.features.images.backup
"""


def run_python(code: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-c", code, *arguments]
    return subprocess.run(argv, env=os.environ | variables, capture_output=True, text=True, timeout=120, check=False)


def test_cli_and_client_import_without_linux() -> None:
    paths = [
        *CLIENT_SIDE,
        PACKAGE / "workloads/admission",
        PACKAGE / "main/cli",
        *PACKAGE.glob("features/kubernetes/core"),
    ]
    names = [".".join(path.relative_to(PACKAGE).with_suffix("").parts) for path in paths]

    assert run_python(AS_ON_MACOS + IMPORT_ALL, *names).stderr == ""


def test_command_reaches_a_cluster_over_tcp_without_linux(raw_peer: Callable[..., RawPeer]) -> None:
    agent = raw_peer(an_http_response(200, '{"revision": 1, "items": []}'))

    done = run_python(AS_ON_MACOS + RUN, "ls", SWARMLET_ADDR=agent.address)

    assert (done.returncode, len(agent.asked)) == (0, 1), done.stderr


def test_cli_and_client_use_nothing_that_only_linux_has_without_checking() -> None:
    folders = [*CLIENT_SIDE, PACKAGE / "features/machines/ssh"]
    paths = [path for folder in folders for path in (folder.rglob("*.py") if folder.is_dir() else [folder])]
    sources = {path: path.read_text() for path in paths}
    used = [
        f"{path.name}: {module}.{name}"
        for module, names in LINUX_ONLY.items()
        for path, source in sources.items()
        for name in names.split()
        if f"{module}.{name}" in source
        and re.search(rf"\b{module}\.{name}\b", source)
        and f'hasattr({module}, "{name}")' not in source
    ]

    assert used == []


@pytest.mark.parametrize("command", ["init", "join x y", "agent --config x", "uninstall --dry-run"])
def test_host_command_on_macos_fails_in_one_line(command: str) -> None:
    done = run_python(AS_ON_MACOS + RUN, *command.split())

    assert (done.returncode, done.stderr) == (1, "swarmlet: this command manages a Linux host: run it on that host\n")
