"""Removal of swarmlet from this host, for `swarmlet uninstall`.

Each step finds its objects by their names on the host, and does nothing if there are none. The first failure stops the
removal. The configuration and the program go last, so running the command again completes it.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet._util.ipv6 import IPV6_SETTINGS
from swarmlet._util.systemd import BOOTED_WITH_SYSTEMD
from swarmlet.dataplane import launch
from swarmlet.dataplane.host.privileges import DATA_PLANE_UID
from swarmlet.dataplane.host.return_routes import ROUTING_TABLE_ID
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.doctor.host.basics import program_search_path
from swarmlet.features.machines.install.service import SCOPE_DROP_IN
from swarmlet.features.machines.release import layout
from swarmlet.features.volumes.storage import helper
from swarmlet.features.volumes.storage.helper import POOL_NAME
from swarmlet.features.volumes.storage.helper.linux import is_btrfs
from swarmlet.model.losses import Loss, LossKind
from swarmlet.node.config import Config
from swarmlet.node.config.planned import default_config_path
from swarmlet.node.config.settings import default_data_dir
from swarmlet.node.runtime.interface import NODE_LABEL
from swarmlet.node.runtime.podman.host_config import TASK_PROFILE
from swarmlet.node.runtime.podman.pods import POD_NODE_LABEL
from swarmlet.node.runtime.podman.volumes import DISPOSABLE_LABEL
from swarmlet.node.runtime.secret_files import SHARED_MEMORY

COMMAND_TIMEOUT_S = 3_600.0
"""Long enough for a database's grace period, and for deleting large volumes."""
EXIT_TIMEOUT_S = 10.0
POLL_S = 0.1
AGENT_COMMAND_LINE = re.compile(rb"[^\0]*python[^\0]*\0(-\w+\0)*[^\0]*swarmlet\0agent\0")
"""Matches the /proc/PID/cmdline of an agent."""
HELPER_COMMAND_LINE = re.compile(
    rf"[^\0]*\0-P\0-m\0({re.escape(launch.MODULE)}|{re.escape(helper.__name__)})\0".encode()
)
"""Matches the /proc/PID/cmdline of the data plane and the volume helper, which outlive the agent."""
TASK_BRIDGE_NAME = re.compile(r"sw-\d+-\d+-\d+")
LOADED_PROFILES = Path("/sys/kernel/security/apparmor/profiles")
SUBVOLUME_INODE = "256"
"""The inode number that the root directory of every btrfs subvolume has."""
SUDO_RULES = Path("/etc/sudoers.d")


class HostData(NamedTuple):
    """The directories that only `--purge` deletes, in the order of deletion."""

    volumes: Path
    images: Path
    state: Path
    configuration: Path

    def existing(self) -> list[Path]:
        """Return the directories that exist."""
        return [path for path in self if path.exists()]

    def purgeable(self) -> list[Path]:
        """Return the directories that `--purge` may delete: their own or their parent's name starts with "swarmlet".

        Any other directory, such as /srv, may hold files that are not swarmlet's.
        """
        directories = []
        for path in self.existing():
            parent_and_name = path.parts[-2:]
            if any(part.startswith("swarmlet") for part in parent_and_name):
                directories.append(path)
        return directories

    def describe_loss(self, directory: Path) -> Loss:
        """Return the loss of one of the directories. Without the agent, nobody can tell what other nodes have."""
        is_only_copy = directory in (self.volumes, self.state) and any(directory.iterdir())
        return Loss(
            kind=LossKind.FILES, subject=str(directory), text=f"{directory} is deleted.", is_only_copy=is_only_copy
        )


def locate_data() -> HostData:
    """Return the configured directories, or the defaults if there is no configuration. Raises `ConfigError`."""
    file = default_config_path()
    if not file.exists():
        state = default_data_dir(name="", effective_user_id=0)  # root's directory does not depend on the name
        return HostData(Path(f"{state}-volumes"), Path(f"{state}-images"), state, file.parent)
    config = Config.load(file)
    return HostData(config.volumes.dir, config.images.dir, config.data_dir, file.parent)


def is_installed(data: HostData) -> bool:
    """Return whether this host has a release, a unit or any data."""
    return bool(data.existing()) or any(map(Path.exists, (layout.ROOT, layout.SYSTEM_UNITS / "swarmlet.service")))


def uninstall_host(data: HostData, purge: bool, report: Callable[[str], None]) -> None:
    """Remove swarmlet from this host, and call `report` before each step. Raises `ActionFailed` or `OSError`.

    Afterwards this process cannot import further modules, since its own files may be gone.
    """
    report("stopping the agent")
    _remove_units()
    _end_processes(AGENT_COMMAND_LINE)
    report("removing containers")
    _remove_containers(purge)
    report("removing the data plane, rules and routes")
    _end_processes(HELPER_COMMAND_LINE)
    _remove_network_state()
    _remove_host_files()
    remove_sudo_rules(SUDO_RULES)
    for mount in _list_mounts(data.volumes):
        report(f"unmounting {mount}")
        _run("umount", mount)
    for directory in data.purgeable() if purge else ():
        report(f"deleting {directory}")
        _delete_data(directory)
    report("removing the program")
    _remove_program()


def remove_sudo_rules(directory: Path) -> None:
    """Delete the rules that `swarmlet machine` wrote, which would give their users root in a later installation."""
    _delete(path for path in directory.glob("swarmlet-*") if re.fullmatch(r"swarmlet-\d+(\.new)?", path.name))


def _remove_units() -> None:
    """Stop swarmlet's systemd units, and delete their files."""
    has_systemd = BOOTED_WITH_SYSTEMD.is_dir()
    units = []
    for path in layout.SYSTEM_UNITS.glob("swarmlet*"):
        is_template = "@." in path.name
        if path.is_file() and not is_template:
            units.append(path.name)
    if has_systemd and units:
        _run("systemctl", "stop", *units)

    drop_in = layout.SYSTEM_UNITS / SCOPE_DROP_IN
    _delete([*layout.SYSTEM_UNITS.glob("*.wants/swarmlet*"), *layout.SYSTEM_UNITS.glob("swarmlet*"), drop_in])
    with suppress(OSError):  # the directory stays if it contains other drop-ins
        drop_in.parent.rmdir()
    if has_systemd:
        _run("systemctl", "daemon-reload")


def _end_processes(command_line: re.Pattern[bytes]) -> None:
    """End the processes whose command line matches: with SIGTERM, and after a timeout with SIGKILL."""
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        signalled = set[int]()
        while (pids := _find_processes(command_line)) and time.monotonic() < deadline:
            for pid in pids - signalled:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
            signalled |= pids
            time.sleep(POLL_S)
    # These processes were still there at the last check, after SIGKILL.
    if pids:
        raise ActionFailed("UninstallFailed", f"process {min(pids)} does not exit: reboot, and uninstall again")


def _find_processes(command_line: re.Pattern[bytes]) -> set[int]:
    """Return the IDs of matching processes, except those of ordinary users and those inside containers."""
    pids = set()
    own_network_namespace = Path("/proc/self/ns/net").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if (
                command_line.match((process / "cmdline").read_bytes())
                # It runs as root or as the data plane's user.
                and re.search(rf"(?m)^Uid:\s+(0|{DATA_PLANE_UID})\s", (process / "status").read_text())
                and (process / "ns/net").readlink() == own_network_namespace  # so it is not in a container
            ):
                pids.add(int(process.name))
    return pids


def _remove_containers(purge: bool) -> None:
    """Remove swarmlet's containers, pods and networks from Podman, and with `purge` its disposable volumes."""
    if not _has_program("podman"):
        return

    name_filter = ("--quiet", "--filter=name=^swarmlet-")
    containers = _run("podman", "ps", "--all", *name_filter, f"--filter=label={NODE_LABEL}").split()
    if containers:
        volume_options = ["--volumes"] if purge else []
        # Each container first gets its stop signal and grace period.
        _run("podman", "rm", "--force", "--ignore", *volume_options, *containers)

    pods = _run("podman", "pod", "ps", *name_filter, f"--filter=label={POD_NODE_LABEL}").split()
    if pods:
        _run("podman", "pod", "rm", "--force", "--ignore", *pods)

    network_names = _run("podman", "network", "ls", "--format={{.Name}}")
    task_networks = re.findall(r"(?m)^swarmlet-[\d.]+$", network_names)
    if task_networks:
        _run("podman", "network", "rm", *task_networks)

    if purge:
        volumes = _run("podman", "volume", "ls", "--quiet", f"--filter=label={DISPOSABLE_LABEL}").split()
        if volumes:
            _run("podman", "volume", "rm", *volumes)


def _remove_network_state() -> None:
    """Delete swarmlet's nftables tables, bridges, policy routing rules and routes."""
    if _has_program("nft"):
        for family, name in re.findall(r"(?m)^table (\w+) (swarmlet_\w+)$", _run("nft", "list", "tables")):
            _run("nft", "delete", "table", family, name)
    if not _has_program("ip"):
        return
    for _, name in socket.if_nameindex():
        if TASK_BRIDGE_NAME.fullmatch(name):
            _run("ip", "link", "delete", name)
    table = str(ROUTING_TABLE_ID)
    for family in ("-4", "-6") if IPV6_SETTINGS.exists() else ("-4",):
        # `ip rule delete` removes one rule per call.
        for _ in re.findall(rf"\blookup {table}\b", _run("ip", family, "-Numeric", "rule", "show")):
            _run("ip", family, "rule", "delete", "table", table)
        if re.search(rf"\btable {table}\b", _run("ip", family, "-Numeric", "route", "show", "table", "all")):
            _run("ip", family, "route", "flush", "table", table)


def _remove_host_files() -> None:
    """Unload the tasks' AppArmor profile, and delete it and swarmlet's files in /run and shared memory."""
    if TASK_PROFILE.exists() and LOADED_PROFILES.exists() and f"{TASK_PROFILE.name} (" in LOADED_PROFILES.read_text():
        _run("apparmor_parser", "--remove", str(TASK_PROFILE))
    in_memory = (path for path in SHARED_MEMORY.glob("swarmlet-*") if path.lstat().st_uid in (0, DATA_PLANE_UID))
    _delete([TASK_PROFILE, Path("/run/swarmlet"), *in_memory])


def _list_mounts(directory: Path) -> list[str]:
    """Return the mount points below a directory, innermost first."""
    mounts = json.loads(_run("findmnt", "--list", "--json", "--output=TARGET"))["filesystems"]
    mount_points = []
    resolved = directory.resolve()
    for mount in mounts:
        if resolved in Path(mount["target"]).parents:
            mount_points.append(mount["target"])
    return sorted(mount_points, reverse=True)  # a path sorts after its parents, so this puts it before them


def _delete_data(directory: Path) -> None:
    """Empty a directory, and remove it unless it is the operator's mount point or symbolic link."""
    if mounts := _list_mounts(directory):
        raise ActionFailed("UninstallFailed", f"{mounts[0]} is mounted: unmount it, and uninstall again")

    pool = directory / POOL_NAME
    if pool.is_dir() and is_btrfs(pool):  # read-only btrfs snapshots cannot be deleted file by file
        subvolumes = ("-mindepth", "1", "-depth", "-type", "d", "-inum", SUBVOLUME_INODE)
        _run("find", str(pool), *subvolumes, "-exec", "btrfs", "subvolume", "delete", "{}", "+")

    _run("find", f"{directory}/", "-mindepth", "1", "-delete")
    if directory.is_symlink():
        return
    is_mount_point = str(directory.resolve()) in _list_mounts(directory.parent)
    if not is_mount_point:
        directory.rmdir()


def _remove_program() -> None:
    """Delete the `swarmlet` command, the installed releases and the Debian package."""
    if layout.COMMAND.is_symlink() and layout.COMMAND.readlink().is_relative_to(layout.ROOT):
        layout.COMMAND.unlink()
    # Rename before deleting: after an interruption, the installer would mistake a half-deleted release for a whole one.
    if layout.RELEASES.exists():
        _delete([layout.ROOT / ".discarded"])
        layout.RELEASES.rename(layout.ROOT / ".discarded")
    _delete([layout.ROOT])
    # The variable is set if dpkg itself is running this uninstallation.
    if layout.PACKAGED_ARCHIVE.exists() and "DPKG_MAINTSCRIPT_PACKAGE" not in os.environ:
        _run("dpkg", "--purge", "swarmlet", remedy="run 'apt-get purge swarmlet'")


def _delete(paths: Iterable[Path]) -> None:
    _run("rm", "--recursive", "--force", "--one-file-system", "--", *map(str, paths))


def _has_program(name: str) -> bool:
    return shutil.which(name, path=program_search_path()) is not None


def _run(*argv: str, remedy: str = "correct this, and uninstall again") -> str:
    """Run a command and return its output. If it fails, raise `ActionFailed` with `remedy` as the next step."""
    environment = os.environ | {"PATH": program_search_path()}
    try:
        return subprocess.run(
            argv, env=environment, input="", capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=True
        ).stdout
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        cause = " ".join(error.stderr.split()) if isinstance(error.stderr, str) else "it does not end"
        raise ActionFailed("UninstallFailed", f"'{' '.join(argv[:3])}' failed ({cause}): {remedy}") from error
