"""The lease guard: PID 1 of an exclusive task's container, which exits when the lease expires.

The kernel kills a container's processes when PID 1 exits, so fencing needs no working agent, engine or supervisor.
Every start of the container goes through the guard, which runs nothing without a lease.

- The guard is the container's init. It is mounted read-only with a static busybox and the lease directory, so it needs
  nothing from the image.
- It checks the lease four times a second without forking, so a PID limit cannot block it. Pausing the container or
  suspending the host also stops the task.
- It sleeps by reading its own anonymous pipe, that of an empty here-document. Tasks share nothing that they can write.
- It looks the command up in the image's PATH itself, because busybox would prefer its own program of that name.
- It forwards signals to the task and exits with the task's exit code.
"""

import shutil
from pathlib import Path
from typing import Any, Literal

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import LEASE_EXPIRED_EXIT_CODE, ContainerFailed
from swarmlet.node.runtime.lease_files import EXPIRY_FILE, replace_file
from swarmlet.node.runtime.podman.container_spec import read_only_bind_mount

CONTAINER_MOUNT_DIR = "/run/swarmlet"
PT_INTERP = 3
"""The type of the ELF segment that names a dynamic linker."""

SCRIPT = f"""\
#!{CONTAINER_MOUNT_DIR}/guard/busybox sh
leased() {{
  read -r boot until 2>/dev/null <{CONTAINER_MOUNT_DIR}/lease/{EXPIRY_FILE} || return 1
  read -r here </proc/sys/kernel/random/boot_id
  read -r up rest </proc/uptime
  [ "$boot" = "$here" ] && [ "${{up%.*}}${{up#*.}}" -lt "$until" ]
}}
ended() {{
  read -r line 2>/dev/null </proc/$task/stat || return 0
  line=${{line##*) }}
  [ "${{line%% *}}" = Z ]
}}
start() {{
  case $1 in */*) exec "$@" ;; esac
  IFS=: && set -f && _name=$1 && shift
  for _directory in $PATH; do
    [ -f "$_directory/$_name" ] && [ -x "$_directory/$_name" ] && exec -a "$_name" "$_directory/$_name" "$@"
  done
  echo "$_name: executable file not found in PATH" >&2
  exit 127
}}
[ "$1" = -- ] && shift
leased || exit {LEASE_EXPIRED_EXIT_CODE}
exec 5<<END
END
exec 3<>/proc/self/fd/5 5<&- 4<&0
start "$@" <&4 3<&- 4<&- &
task=$!
exec 4<&-
for name in TERM INT HUP QUIT USR1 USR2 WINCH; do
  trap "kill -$name $task 2>/dev/null" $name
done
while leased; do
  if ended; then
    wait $task
    exit $?
  fi
  read -r -t 0.25 line <&3
done
exit {LEASE_EXPIRED_EXIT_CODE}
"""
"""The guard's shell script, which receives the task's command as its arguments.

- `leased` reads a boot id and an expiry time in centiseconds from the lease file. Dropping the decimal point from the
  uptime gives the current time in the same unit.
- `ended` tests whether the task's process is gone or a zombie (state Z, which follows the name in parentheses).
- `start` runs its arguments as a command. It searches the PATH itself, since busybox would prefer its own programs.
- Descriptor 5 is the pipe of an empty here-document. Descriptor 3 reopens it for writing too, so it never reaches its
  end, and reading it with a timeout sleeps without forking.
- Descriptor 4 passes standard input to the task.
"""


class LeaseGuard:
    """Installer of the init script that kills an exclusive task when its lease expires."""

    def __init__(self, folder: Path, leases: Path) -> None:
        """`folder` receives the guard's files; `leases` is this node's lease directory."""
        self._folder = folder
        self._leases = leases
        self._installed = False

    def install(self) -> None:
        """Write the files of the init script that enforces leases. Blocks; raises `ContainerFailed` without busybox."""
        if self._installed:
            return
        busybox = shutil.which("busybox")
        if busybox is None or is_dynamically_linked(Path(busybox)):
            raise ContainerFailed(
                "a task that runs under a lease needs a static busybox on its node: apt-get install busybox-static"
            )
        self._folder.mkdir(parents=True, exist_ok=True)
        self._folder.chmod(0o755)
        replace_file(self._folder / "busybox", Path(busybox).read_bytes(), 0o755)
        replace_file(self._folder / "guard", SCRIPT.encode(), 0o755)
        self._installed = True

    def init_settings(self) -> dict[str, Any]:
        """Return the container settings that make the lease-enforcing script its init process."""
        return {"init": True, "init_path": str(self._folder / "guard")}

    def mounts(self, task: TaskId) -> list[dict[str, Any]]:
        """Return the read-only mounts of the lease-enforcing init script and the task's lease directory."""
        return [
            read_only_bind_mount(self._folder, f"{CONTAINER_MOUNT_DIR}/guard"),
            read_only_bind_mount(self._leases / task, f"{CONTAINER_MOUNT_DIR}/lease"),
        ]


def is_dynamically_linked(program: Path) -> bool:
    """Return whether a program is anything other than a static 64-bit ELF file (one without PT_INTERP)."""
    content = program.read_bytes()
    # The file must begin with the ELF magic number, followed by class 2 (64 bits).
    if content[:4] != b"\x7fELF" or content[4] != 2:
        return True

    # The offsets are those of EI_DATA, e_phoff, e_phentsize and e_phnum in elf(5).
    byte_order: Literal["little", "big"] = "little" if content[5] == 1 else "big"
    table_offset = int.from_bytes(content[32:40], byte_order)
    header_bytes = int.from_bytes(content[54:56], byte_order)
    header_count = int.from_bytes(content[56:58], byte_order)
    for index in range(header_count):
        offset = table_offset + index * header_bytes
        segment_type = int.from_bytes(content[offset : offset + 4], byte_order)
        if segment_type == PT_INTERP:
            return True
    return False
