"""Small applications with the habits of popular images, published in a lab's upstream registry.

| name | habits | as in |
|---|---|---|
| `supervised` | Its init exits unless it is PID 1, and runs the application as `PUID`. | s6-overlay, LinuxServer.io |
| `search` | It has a numeric user without a name, and needs `discovery.type` and a `_FILE` variable. | Elasticsearch |
| `cloud` | It copies its code into the volume, deletes the old code, and refuses a downgrade. | Nextcloud |
| `distroless` | It has one static program, a numeric user, and no shell or /etc/passwd. | distroless |

Each keeps lines of text on a volume at `DATA`, and has the commands of `programs/notes.c` as `/bin/notes`.
`public_images` has the awkward databases.
"""

import io
import tarfile
import tempfile
from pathlib import Path

from lab import scanners
from lab.image_layouts import ARCHITECTURE
from lab.published_programs import pack_busybox, push_layout
from lab.upstream import Upstream
from lab.workspace import run

DATA = "/data"
VERSIONS = (1, 2)
COMPILE_TIMEOUT_S = 120.0
SUPERVISED = """
[ $$ = 1 ] || { echo 'init: fatal: can only run as pid 1' >&2; exit 100; }
echo "app:x:$PUID:$PUID::/:/bin/sh" >>/etc/passwd
chown -R "$PUID" /data
trap 'kill $service; wait; exit 0' TERM
while :; do
  su app -c 'exec /bin/notes serve' &
  service=$!
  wait $service
  sleep 1
done
"""
# A shell hides a variable whose name has a dot, so the script looks at the environment with which it was started.
SEARCH = """
tr '\\0' '\\n' </proc/$$/environ | grep -qx 'discovery.type=single-node' || { echo 'bootstrap failed' >&2; exit 78; }
grep -q . "$SEARCH_PASSWORD_FILE" || exit 1
exec /bin/notes serve
"""
CLOUD = """
version=$(/bin/notes version) installed=$(cat /data/version 2>/dev/null || echo 0)
[ "$installed" -le "$version" ] || { echo 'downgrading is not supported' >&2; exit 1; }
if [ "$installed" != "$version" ]; then
  find /data -mindepth 1 -maxdepth 1 ! -name notes -exec rm -r {} +
  cp -r /usr/src/cloud/* /data/
  chown -R 33 /data
fi
exec /bin/notes serve
"""


def name_image(name: str, version: int) -> str:
    """Return the full name of one of the images."""
    return f"docker.io/awkward/{name}:{version}"


def publish_all(upstream: Upstream) -> None:
    """Publish each image in all `VERSIONS`."""
    for version in VERSIONS:
        program = {"bin/notes": _compile_notes(version)}
        code = {
            "usr/src/cloud/version": str(version).encode(),
            "usr/src/cloud/index.php": f"<?php require 'lib/page-{version}.php';".encode(),
            f"usr/src/cloud/lib/page-{version}.php": f"<?php echo {version};".encode(),
        }
        _publish(upstream, "supervised", version, SUPERVISED, program)
        _publish(upstream, "search", version, SEARCH, program, user_id=1000)
        _publish(upstream, "cloud", version, CLOUD, program | code)
        _publish(upstream, "distroless", version, "", program, user_id=65532)


def _publish(
    upstream: Upstream, name: str, version: int, script: str, files: dict[str, bytes], user_id: int = 0
) -> None:
    """Publish an image. Without a script, it has no busybox either."""
    layers = [_pack_data_directory(user_id), scanners.pack_layer(files)]
    entrypoint = ["/bin/notes", "serve"]
    if script:
        layers += [pack_busybox(), scanners.pack_layer({"init": f"#!/bin/sh\n{script}".encode()})]
        entrypoint = ["/init"]
    with tempfile.TemporaryDirectory() as directory:
        layout = scanners.write_image(
            Path(directory), {ARCHITECTURE: layers}, can_run=False, entrypoint=entrypoint, user=str(user_id or "")
        )
        push_layout(upstream, layout, name_image(name, version).removeprefix("docker.io/"))


def _pack_data_directory(user_id: int) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as layer:
        entry = tarfile.TarInfo(DATA.lstrip("/"))
        entry.type, entry.mode, entry.uid = tarfile.DIRTYPE, 0o750, user_id
        layer.addfile(entry)
    return content.getvalue()


def _compile_notes(version: int) -> bytes:
    source = Path(__file__).parent / "programs/notes.c"
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, "notes")
        run("gcc", "-static", "-s", f"-DVERSION={version}", f"-o{program}", str(source), timeout_s=COMPILE_TIMEOUT_S)
        return program.read_bytes()
