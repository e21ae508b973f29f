"""Starting the agent in the background: as a systemd service if possible, otherwise as a detached process.

Only an agent with the default config file becomes the service, because a host has just one unit of that name.
"""

import json
import os
import re
import subprocess
import sys
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from swarmlet._util.atomic_file import open_atomic_replacement
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.release import layout
from swarmlet.features.volumes.storage import helper
from swarmlet.node.config import Config
from swarmlet.node.config.planned import default_config_path
from swarmlet.node.runtime.podman.host_config import TASK_PROFILE, TASK_PROFILE_SOURCE, needs_task_profile

SYSTEMCTL_TIMEOUT_S = 30.0
SCOPE_DROP_IN = "libpod-.scope.d/swarmlet.conf"
"""A systemd drop-in that applies to the scope units of all Podman containers."""
REBOOT_UNITS = ("swarmlet-reboot.path", "swarmlet-reboot.service")
"""They need not be enabled, because the agent's unit starts them."""
LOG_FILE = "agent.log"


class AgentNotStarted(SwarmletError):
    """The host joined the cluster, but its agent could not be started."""


class StartedAgent(NamedTuple):
    """A handle to an agent that was started in the background."""

    log: str
    """The log file path, or the command that shows the log."""
    process: subprocess.Popen[bytes] | None = None
    """Set only for a detached process."""
    scope: tuple[str, ...] = ()
    """`("--user",)` for a user's systemd service, otherwise empty."""

    @property
    def pid(self) -> int | None:
        """The id of a detached process."""
        return self.process.pid if self.process else None

    def read_cpu_time_s(self) -> float:
        """Return the CPU time that the agent's current process has used, or 0 if there is none."""
        show_main_pid = ["systemctl", *self.scope, "show", "--property=MainPID", "--value", "swarmlet"]
        try:
            pid = self.pid or int(subprocess.check_output(show_main_pid, timeout=SYSTEMCTL_TIMEOUT_S))
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except (OSError, ValueError, subprocess.SubprocessError):
            return 0.0
        # These are `utime` and `stime` of proc(5), counted from the field after the command name.
        user_ticks = int(fields[11])
        system_ticks = int(fields[12])
        return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")

    def has_exited(self) -> bool:
        """Return whether the detached agent process has exited."""
        return self.process is not None and self.process.poll() is not None


def start_agent(config: Config) -> StartedAgent:
    """Start the agent as a systemd service or detached process. Raises `AgentNotStarted` or `OSError`."""
    # An installed release is started through its stable link, so that the unit still works after an upgrade.
    program = layout.COMMAND if layout.running_release_id() else Path(sys.argv[0]).absolute()
    argv = [str(program), "agent", "--config", str(config.file.absolute())]
    is_root = os.geteuid() == 0
    systemd_runtime_dir = Path("/run/systemd/system" if is_root else f"/run/user/{os.geteuid()}/systemd")
    # A host has only one unit named `swarmlet`, which belongs to the agent with the default configuration file.
    if config.file.absolute() != default_config_path() or not systemd_runtime_dir.is_dir():
        return _start_detached(argv, config.data_dir / LOG_FILE)
    if is_root:
        install_volume_helper(config.volumes.dir, layout.SYSTEM_UNITS)
        for name in REBOOT_UNITS:
            _write_unit(layout.SYSTEM_UNITS / name, name)
        # Install the AppArmor profile even if crun is absent, because Podman switches to crun once it is installed.
        if needs_task_profile():
            _write_durably(TASK_PROFILE, TASK_PROFILE_SOURCE.read_text())
            _run_setup_command(["apparmor_parser", "--replace", str(TASK_PROFILE)])
        if layout.running_release_id():
            write_release_units(config.volumes.dir, layout.SYSTEM_UNITS)
            _run_setup_command(["systemctl", "enable", "--now", "swarmlet-upgrade.path"])
        return _start_systemd_service(argv, "swarmlet.service", layout.SYSTEM_UNITS)
    return _start_systemd_service(argv, "swarmlet-user.service", Path.home() / ".config/systemd/user", "--user")


def install_volume_helper(directory: Path, units: Path) -> None:
    """Write the units of the volume helper, unless they exist. The agent's unit starts its socket."""
    address = str(directory.absolute() / helper.SOCKET_NAME)
    python = str(layout.CURRENT / "bin/python") if layout.running_release_id() else sys.executable
    command = _quote_command([python, "-P", "-m", helper.__name__, str(directory.absolute())])
    _write_unit(units / "swarmlet-volumes.socket", "swarmlet-volumes.socket", "ListenSequentialPacket", address)
    _write_unit(units / "swarmlet-volumes.service", "swarmlet-volumes.service", "ExecStart", command)


def write_release_units(volumes: Path, units: Path) -> None:
    """Write all units of an installed release, unless they exist. `volumes` is the volume helper's directory."""
    install_volume_helper(volumes, units)
    for name in ("swarmlet.service", "swarmlet-upgrade.path", "swarmlet-upgrade.service", *REBOOT_UNITS):
        _write_unit(units / name, name)
    _write_unit(units / SCOPE_DROP_IN, "libpod-scope.conf")


def _write_unit(unit: Path, template: str, key: str = "", value: str = "") -> None:
    """Write a unit file from a packaged template, unless it exists. The line of `key` gets `value`, if given."""
    if not unit.exists():
        text = (files("swarmlet.node.config") / "systemd" / template).read_text()
        if key:
            # systemd expands `%` specifiers, so a literal `%` is doubled.
            text = re.sub(rf"(?m)^{key}=.*$", lambda _: f"{key}={value.replace('%', '%%')}", text)
        unit.parent.mkdir(parents=True, exist_ok=True)
        _write_durably(unit, text)


def _write_durably(path: Path, text: str) -> None:
    """Write a public file that a power cut cannot leave empty. systemd treats an empty unit as masked."""
    # systemd and AppArmor ignore hidden files.
    with open_atomic_replacement(path, path.with_name(f".{path.name}.new")) as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(text.encode())


def _quote_command(argv: list[str]) -> str:
    """Format a command for an `ExecStart=` line, quoting the arguments that contain spaces."""
    return " ".join(json.dumps(argument, ensure_ascii=False) if " " in argument else argument for argument in argv)


def _start_systemd_service(argv: list[str], template: str, units: Path, *scope: str) -> StartedAgent:
    _write_unit(units / "swarmlet.service", template, "ExecStart", _quote_command(argv))
    _write_unit(units / SCOPE_DROP_IN, "libpod-scope.conf")
    _run_setup_command(["systemctl", *scope, "enable", "--now", "swarmlet"])  # this also reloads the unit files
    return StartedAgent(" ".join(("journalctl", *scope, "-u", "swarmlet")), scope=scope)


def _run_setup_command(argv: list[str]) -> None:
    try:
        subprocess.run(argv, check=True, capture_output=True, text=True, timeout=SYSTEMCTL_TIMEOUT_S)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise AgentNotStarted(f"this host is a member, but `{' '.join(argv)}` failed: {error.stderr!s}") from error


def _start_detached(argv: list[str], log: Path) -> StartedAgent:
    """Start the agent in its own session, with no input, and with stdout and stderr appended to `log`."""
    with open(log, "ab", opener=partial(os.open, mode=0o600)) as output:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
    return StartedAgent(str(log), process)
