"""Init containers that do what a node does before a task starts: seed volumes, and give files their owners.

`fsGroup` is never used. It would make all data group-writable at every start, which PostgreSQL and sshd refuse.

Pods mount the directory `data` of a volume, which hides `lost+found`. A seed is built beside it and then renamed, so
`data` is either absent or complete. An existing `data` is never changed.
"""

from collections.abc import Iterable

from swarmlet.features.kubernetes.core.document import Document, escape_dollars
from swarmlet.features.kubernetes.core.images import name_target_image
from swarmlet.features.kubernetes.core.pod import build_field_variable, select_pull_policy
from swarmlet.features.kubernetes.core.pod_groups import PodMember

DATA_DIRECTORY = "data"
SOURCE = "/.swarmlet/source"
TARGET = "/.swarmlet/target"
TOOLS = "/.swarmlet/tools"
TOOLS_VOLUME = "swarmlet-tools"
TOOLS_IMAGE = "docker.io/library/busybox:1.37-musl"
"""Statically linked, so that it runs in images without a shell."""
PROGRAMS = frozenset({"sh", "cp", "mv", "rm", "mkdir", "chown", "chmod", "sync"})

SEED_SCRIPT = """\
new=.seed-$POD
if [ ! -e data ]; then
  rm -rf "$new" && mkdir "$new" &&
  if [ -d "$1" ]; then cp -a "$1/." "$new/data"; else mkdir -m 755 "$new/data" && chown "$2" "$new/data"; fi &&
  { sync -f . || sync; } && mv -n "$new/data" .
fi
[ -d data ] || exit 1
rm -rf .seed-* || true
"""
"""Takes the image's directory and the owner. If several pods seed one claim, the first rename wins."""
INSTALL_SCRIPT = f"""\
set -e
while [ "$1" ]; do
  file=data/$1
  mkdir -p "${{file%/*}}"; cp "{SOURCE}/$1" "$file"; chown "$2" "$file"; chmod "$3" "$file"
  shift 3
done
"""
"""Takes the path, the owner and the mode of each file."""


def build_script_containers(
    member: PodMember, script: str, arguments: Iterable[str], volumes: dict[str, str]
) -> list[Document]:
    """Build the init containers that run a script as root in a service's image. `volumes` has names by mount path."""
    containers = []
    programs = "/bin"
    if not member.image.programs >= PROGRAMS:
        member.notes.add("image", f"is not known to have a shell, so its init containers also pull {TOOLS_IMAGE}")
        install = f"cp /bin/busybox {TOOLS} && {TOOLS}/busybox --install -s {TOOLS}"
        containers.append(_container(TOOLS_VOLUME, TOOLS_IMAGE, ["sh", "-c", install], {TOOLS: TOOLS_VOLUME}))
        programs = TOOLS
        volumes = {**volumes, TOOLS: TOOLS_VOLUME}

    name = member.names.name_with_suffix(f"init-{volumes[TARGET]}")
    command = ["sh", "-c", script, "sh", *arguments]
    settings = {
        "imagePullPolicy": select_pull_policy(member),
        "workingDir": TARGET,
        "env": [{"name": "PATH", "value": f"{programs}:/usr/bin"}, build_field_variable("POD", "metadata.uid")],
    }
    return [*containers, _container(name, name_target_image(member), command, volumes) | settings]


def _container(name: str, image: str, command: list[str], volumes: dict[str, str]) -> Document:
    return {
        "name": name,
        "image": image,
        "command": list(map(escape_dollars, command)),
        "volumeMounts": [{"name": volume, "mountPath": path} for path, volume in volumes.items()],
        "securityContext": {
            "runAsUser": 0,
            "allowPrivilegeEscalation": False,
            "capabilities": {"add": ["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID"], "drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
