"""Build the init containers that seed new volumes with the image's files, and that set the owners of mounted files.

`fsGroup` is never used. It would make all data group-writable at every start, which PostgreSQL and sshd refuse.

Pods mount the directory `data` of a volume, which hides `lost+found`. The initial content is built in a
temporary directory and then renamed, so `data` is either absent or complete. An existing `data` is never changed.
"""

from collections.abc import Iterable

from swarmlet.features.kubernetes.core.document import Document, escape_dollars
from swarmlet.features.kubernetes.core.images import name_target_image
from swarmlet.features.kubernetes.core.pod import build_field_variable, select_pull_policy
from swarmlet.features.kubernetes.core.pod_groups import PodMember

DATA_DIRECTORY = "data"
SOURCE_PATH = "/.swarmlet/source"
TARGET_PATH = "/.swarmlet/target"
TOOLS_PATH = "/.swarmlet/tools"
TOOLS_VOLUME = "swarmlet-tools"
TOOLS_IMAGE = "docker.io/library/busybox:1.37-musl"
"""Statically linked, so that it runs in images without a shell."""
PROGRAMS = frozenset({"sh", "cp", "mv", "rm", "mkdir", "chown", "chmod", "sync"})
"""The programs that the scripts need. If an image lacks any of them, busybox supplies them."""

# Creates `data` in the working directory. $1 is the image's directory to copy. If the image lacks it, `data` is empty
# and owned by $2. Each pod prepares its own directory, named after its UID ($POD), and the first rename wins.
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

# Copies files into `data`. Takes three arguments per file: its path ($1), its owner ($2) and its mode ($3).
INSTALL_SCRIPT = f"""\
set -e
while [ "$1" ]; do
  file=data/$1
  mkdir -p "${{file%/*}}"; cp "{SOURCE_PATH}/$1" "$file"; chown "$2" "$file"; chmod "$3" "$file"
  shift 3
done
"""


def build_script_containers(
    member: PodMember, script: str, arguments: Iterable[str], volumes: dict[str, str]
) -> list[Document]:
    """Build the init containers that run a script as root in a service's image.

    `volumes` maps each mount path to the name of the pod volume to mount there.
    """
    containers = []
    if PROGRAMS.issubset(member.image.programs):
        programs_directory = "/bin"
    else:
        member.notes.add("image", f"is not known to have a shell, so its init containers also pull {TOOLS_IMAGE}")
        install_busybox = f"cp /bin/busybox {TOOLS_PATH} && {TOOLS_PATH}/busybox --install -s {TOOLS_PATH}"
        containers.append(
            _build_root_container(TOOLS_VOLUME, TOOLS_IMAGE, ["sh", "-c", install_busybox], {TOOLS_PATH: TOOLS_VOLUME})
        )
        programs_directory = TOOLS_PATH
        volumes = {**volumes, TOOLS_PATH: TOOLS_VOLUME}

    name = member.names.name_with_suffix(f"init-{volumes[TARGET_PATH]}")
    command = ["sh", "-c", script, "sh", *arguments]  # the second "sh" becomes the script's $0
    settings = {
        "imagePullPolicy": select_pull_policy(member),
        "workingDir": TARGET_PATH,
        "env": [
            {"name": "PATH", "value": f"{programs_directory}:/usr/bin"},
            build_field_variable("POD", "metadata.uid"),  # `SEED_SCRIPT` names its temporary directory after the pod
        ],
    }
    return [*containers, _build_root_container(name, name_target_image(member), command, volumes) | settings]


def _build_root_container(name: str, image: str, command: list[str], volumes: dict[str, str]) -> Document:
    """Build a container that runs as root with only the capabilities needed to copy files and set their owners."""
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
