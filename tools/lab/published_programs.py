"""Publish small images of real programs in a lab's upstream registry, one tag at a time."""

import io
import re
import tarfile
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from lab import scanners
from lab.image_layouts import ARCHITECTURE
from lab.upstream import PUSH_TIMEOUT_S, Upstream
from lab.workspace import run


def read_program(path: Path, name: str) -> dict[str, bytes]:
    """Return a program as `/bin/NAME`, with the shared libraries that it loads."""
    files = {f"bin/{name}": path.read_bytes()}
    for library in re.findall(r"(/\S+) \(0x", run("ldd", str(path), check=False)):
        directory = "lib64" if "ld-linux" in library else "lib"
        files[f"{directory}/{Path(library).name}"] = Path(library).read_bytes()
    return files


def publish(
    upstream: Upstream, name: str, script: str, files: Mapping[str, bytes] = {}, *, starts: bool = False
) -> None:
    """Publish `docker.io/NAME`: busybox, some files, and a shell script as `/bin/start`, which `starts` runs."""
    layers = [pack_busybox(), scanners.pack_layer(files), scanners.pack_layer({"bin/start": script.encode()})]
    with tempfile.TemporaryDirectory() as directory:
        entrypoint = ("/bin/sh", "/bin/start") if starts else ()
        layout = scanners.write_image(Path(directory), {ARCHITECTURE: layers}, can_run=False, entrypoint=entrypoint)
        push_layout(upstream, layout, name)


def push_layout(upstream: Upstream, layout: Path, name: str) -> None:
    """Publish an OCI layout as `docker.io/NAME`."""
    target = f"docker://{upstream.address}/{name}"
    options = ("--dest-tls-verify=false", "--dest-compress-level=1")
    run("skopeo", "copy", *options, f"oci:{layout}", target, timeout_s=PUSH_TIMEOUT_S)


@cache
def pack_busybox() -> bytes:
    """Return a layer with busybox and all its programs."""
    files = {"bin/busybox": scanners.BUSYBOX.read_bytes(), "etc/passwd": b"root:x:0:0::/:/bin/sh\n", "tmp/.keep": b""}
    content = io.BytesIO(scanners.pack_layer(files))
    with tarfile.open(fileobj=content, mode="a") as layer:
        for applet in sorted(set(run(str(scanners.BUSYBOX), "--list").split()) - {"busybox"}):
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            layer.addfile(entry)
    return content.getvalue()
