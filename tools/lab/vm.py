"""A Debian host in QEMU, with its own kernel, systemd, cgroup v2 and AppArmor, that can reboot and lose power.

- It needs no KVM. Emulation is slow, so the guest's clock counts instructions (`-icount`): however busy this machine
  is, the guest sees a 1 GHz CPU and trips none of its timeouts.
- Its network is a namespace without a route out. A web server at `OUTSIDE_URL` stands in for the internet.
- Commands and API requests share one SSH connection. The API is far cheaper than starting the CLI in the guest.
- `cli` runs on this machine and logs in by itself, as on a user's computer.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from lab import image, vm_disk
from lab.cluster import ApiFailure, eventually, unix_connection
from lab.vm_disk import ADDRESS, GATEWAY
from lab.workspace import Workspace, run

TIMEOUT_S = 1200.0
"""The limit of any one step, in this machine's time."""
OUTSIDE_URL = f"http://{GATEWAY}/"
KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet net.ifnames=0 panic=-1 systemd.ssh_auto=no "
    # These only save time.
    "mitigations=off nokaslr norandmaps init_on_alloc=0 cryptomgr.notests no_timer_check tsc=reliable"
)
SSH_OPTIONS = (
    "BatchMode=yes LogLevel=error StrictHostKeyChecking=no UserKnownHostsFile=/dev/null "
    "KexAlgorithms=curve25519-sha256 ConnectTimeout=1200 ServerAliveInterval=0"
)
PATIENT_CLI = """
import socket, threading, time
FACTOR, monotonic, set_timeout, Timer = 30, time.monotonic, socket.socket.settimeout, threading.Timer
time.monotonic = lambda: monotonic() / FACTOR
socket.socket.settimeout = lambda self, seconds: set_timeout(self, seconds and seconds * FACTOR)
threading.Timer = lambda seconds, function: Timer(seconds * FACTOR, function)
from swarmlet.main.entry import main
main()
"""
"""The CLI, with deadlines that pass about as slowly as a busy guest's time."""


class VirtualMachine:
    """One guest, whose disk lasts across boots until the workspace is closed."""

    def __init__(self, workspace: Workspace, system: Path) -> None:
        self._workspace, self._system, self._directory = workspace, system, workspace.path
        self._enter = ["nsenter", f"--net=/run/netns/{workspace.path.name}"]
        self._qemu: subprocess.Popen[bytes] | None = None
        self._connection: subprocess.Popen[bytes] | None = None
        self._create_network()
        self._write_ssh_wrapper()
        run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", str(system / "disk"), str(self._directory / "disk"))

    def boot(self) -> None:
        """Power the guest on, and wait until it accepts commands."""
        qemu = f"""
            qemu-system-x86_64 -accel tcg,tb-size=1024 -icount shift=0 -cpu Westmere -m 2048 -nodefaults -display none
            -no-reboot -serial stdio -kernel {self._system / "kernel"} -device virtio-rng-pci
            -drive file=disk,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=disk
            -netdev tap,id=lan,ifname=guest,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile=
        """
        argv = [*self._enter, *qemu.split(), "-append", KERNEL_OPTIONS]
        self._qemu = self._workspace.spawn(argv, self._directory / "console.log")
        self.wait_until("it has booted", self._connect)

    def shut_down(self) -> None:
        """Shut the guest down in order, and wait until it is off."""
        self.run("systemctl --no-block poweroff", check=False)
        self.wait_until_off()

    def wait_until_off(self) -> None:
        """Wait until the guest has powered off or reset itself. It does not boot again without `boot`."""
        assert self._qemu is not None
        self._qemu.wait(TIMEOUT_S)
        self.cut_power()

    def cut_power(self) -> None:
        """Stop the guest at once. It loses whatever it has not written to its disk."""
        for process in filter(None, (self._qemu, self._connection)):
            process.kill()
            process.wait()
        self._qemu = self._connection = None

    def run(self, commands: str, stdin: bytes = b"", check: bool = True) -> str:
        """Run shell commands as root and return their output. Raises `ChildProcessError`."""
        done = subprocess.run(
            [*self._ssh(), f"set -e; {commands}"],
            input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_S, check=False,
        )  # fmt: skip
        output = done.stdout.decode(errors="replace").strip()
        if check and done.returncode:
            raise ChildProcessError(f"$ {commands}\n{output}")
        return output

    def cli(self, *arguments: str) -> str:
        """Run the CLI outside the guest, and print and return its output. Raises `ChildProcessError`."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SWARMLET_")}
        environment |= dict.fromkeys(("XDG_CONFIG_HOME", "XDG_RUNTIME_DIR"), str(self._directory))
        environment["PATH"] = f"{self._directory / 'bin'}:{os.environ['PATH']}"
        output = ""
        with subprocess.Popen(
            [sys.executable, "-uc", PATIENT_CLI, *arguments], env=environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ) as process:  # fmt: skip
            try:
                for line in process.stdout or ():
                    print(line, end="", flush=True)
                    output += line
                if process.wait(TIMEOUT_S):
                    raise ChildProcessError(f"$ swarmlet {shlex.join(arguments)}\n{output}")
            finally:
                process.kill()
        return output

    def fetch(self, port: int) -> str:
        """Return the page that the guest serves to the outside on a port, or nothing."""
        curl = ("curl", "--silent", "--noproxy", "*", "--max-time", "120", f"http://{ADDRESS}:{port}/")
        return run(*self._enter, *curl, check=False, timeout_s=TIMEOUT_S)

    def get(self, path: str) -> Any:
        """Return the decoded response of the guest's agent to a GET request. Raises `ApiFailure` and `OSError`."""
        with closing(unix_connection(self._directory / "api.sock", TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
        if response.status >= 400:
            raise ApiFailure(response.status, body.decode())
        return json.loads(body)

    def wait_until(self, what: str, condition: Callable[[], Any]) -> Any:
        """Poll, rarely enough not to slow the guest down, until the condition returns a true value."""
        began = time.monotonic()
        result = eventually(what, condition, TIMEOUT_S, pause_s=5.0)
        print(f"{what}: after {time.monotonic() - began:.0f} s", flush=True)
        return result

    def _create_network(self) -> None:
        self._workspace.record("netns", name=self._directory.name)
        run("ip", "netns", "add", self._directory.name)
        for command in ("tuntap add guest mode tap", f"address add {GATEWAY}/24 dev guest", "link set guest up"):
            run(*self._enter, "ip", *command.split())
        (self._directory / "www").mkdir()
        (self._directory / "www/index.html").write_text("outside")
        server = [str(image.BUSYBOX), "httpd", "-f", "-h", "www"]
        self._workspace.spawn([*self._enter, *server], self._directory / "outside.log")

    def _write_ssh_wrapper(self) -> None:
        """Write an `ssh` that reaches the guest. Its options come first, so they override the caller's."""
        argv = [*self._enter, str(shutil.which("ssh")), "-F", "/dev/null", "-i", str(self._system / "key")]
        argv += (f"-o{option}" for option in SSH_OPTIONS.split())
        (self._directory / "bin").mkdir()
        (self._directory / "bin/ssh").write_text(f'#!/bin/sh\nexec {shlex.join(argv)} "$@"\n')
        (self._directory / "bin/ssh").chmod(0o755)

    def _ssh(self, *options: str) -> list[str]:
        return [str(self._directory / "bin/ssh"), *options, "-S", str(self._directory / "ssh.sock"), f"root@{ADDRESS}"]

    def _connect(self) -> bool:
        assert self._qemu is not None
        assert self._qemu.poll() is None, (self._directory / "console.log").read_text(errors="replace")
        if self._connection is None or self._connection.poll() is not None:
            for name in ("ssh.sock", "api.sock"):
                (self._directory / name).unlink(missing_ok=True)
            forward = f"{self._directory / 'api.sock'}:/var/lib/swarmlet/api.sock"
            argv = self._ssh("-M", "-N", "-L", forward)
            self._connection = self._workspace.spawn(argv, self._directory / "ssh.log")
        return (self._directory / "ssh.sock").exists()


@contextmanager
def virtual_machine(release: str) -> Iterator[VirtualMachine]:
    """Boot a fresh guest, and remove it afterwards."""
    system = vm_disk.prepare_system(release)
    workspace = Workspace.create()
    try:
        machine = VirtualMachine(workspace, system)
        machine.boot()
        yield machine
    finally:
        workspace.close()
