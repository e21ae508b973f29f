"""The images of the compared projects, pushed straight to the lab's registry so that neither engine has them yet."""

import gzip
import hashlib
import http.client
import io
import json
import struct
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lab.image import BUSYBOX
from lab.workspace import run
from swarmlet.model.service.placement import normalize_architecture

MEDIA_TYPE = "application/vnd.docker"
CAP_NET_BIND_SERVICE, CAP_NET_RAW = 10, 13
DIRECTORIES = {
    **dict.fromkeys(("bin", "etc", "opt", "run", "www", "www/cgi-bin", "empty", "root"), (0, 0o755)),
    **dict.fromkeys(("home/app", "seeded", "declared"), (1000, 0o750)),
    "tmp": (0, 0o1777),
}
FILES = {
    "bin/program": Path(__file__).with_name("program.sh").read_text(),
    "etc/passwd": "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000:app:/home/app:/bin/sh\n",
    "etc/group": "root:x:0:\nstaff:x:50:app\naudio:x:63:\napp:x:1000:\n",
    "www/cgi-bin/index.cgi": "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\necho $PROBE\n",
    "seeded/file": "from the image",
    "declared/file": "from the image",
}
CONFIGURED = {
    "User": "app",
    "WorkingDir": "/home/app",
    "Env": ["PATH=/bin", "FROM_IMAGE=image", "OVERRIDDEN=image"],
    "Entrypoint": ["/bin/program", "echo entry point of the image"],
    "Cmd": ["id", "pwd", "var FROM_IMAGE OVERRIDDEN HOME", "owner /declared", "tree /declared"],
    "Volumes": {"/declared": {}},
    "StopSignal": "SIGQUIT",
    "Healthcheck": {"Test": ["CMD-SHELL", "touch /tmp/checked"], "Interval": 10**9},
}


class Images:
    """A publisher of the images `parity/…`, whose programs report to `journal_url`."""

    def __init__(self, registry: str, journal_url: str) -> None:
        self._registry = registry
        self._base = _build_base_layer(journal_url)
        self.push("probe:1")
        self.push("configured:1", config=CONFIGURED)

    def push(self, name: str, version: str = "1", config: Mapping[str, Any] | None = None) -> None:
        """Publish an image, or move its tag. Its programs find `version` in the variable VERSION."""
        repository, tag = f"parity/{name}".split(":")
        settings = {
            "architecture": normalize_architecture(run("uname", "-m").strip()),
            "os": "linux",
            "config": config or {"Env": ["PATH=/bin", f"VERSION={version}"], "Labels": {"name": name}},
            "rootfs": {"type": "layers", "diff_ids": [_digest(gzip.decompress(self._base))]},
            "history": [{"created_by": "the test"}],
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{MEDIA_TYPE}.distribution.manifest.v2+json",
            "config": self._upload(repository, "container.image.v1+json", json.dumps(settings).encode()),
            "layers": [self._upload(repository, "image.rootfs.diff.tar.gzip", self._base)],
        }
        self._request("PUT", f"/v2/{repository}/manifests/{tag}", json.dumps(manifest).encode(), manifest["mediaType"])

    def _upload(self, repository: str, kind: str, content: bytes) -> dict[str, Any]:
        location = self._request("POST", f"/v2/{repository}/blobs/uploads/")
        self._request("PUT", f"{location}&digest={_digest(content)}", content)
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "size": len(content), "digest": _digest(content)}

    def _request(self, method: str, path: str, body: bytes = b"", kind: Any = "application/octet-stream") -> str:
        connection = http.client.HTTPConnection(self._registry, timeout=60)
        try:
            connection.request(method, path, body, {"Content-Type": kind})
            response = connection.getresponse()
            assert response.status < 300, response.read()
            return response.headers["Location"]
        finally:
            connection.close()


def _build_base_layer(journal_url: str) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT, encoding="ascii") as archive:

        def add(name: str, content: bytes = b"", **attributes: Any) -> None:
            entry = tarfile.TarInfo(name)
            for attribute, value in {"size": len(content), "mode": 0o755, **attributes}.items():
                setattr(entry, attribute, value)
            archive.addfile(entry, io.BytesIO(content))

        for name, (owner, mode) in DIRECTORIES.items():
            add(name, type=tarfile.DIRTYPE, uid=owner, gid=owner, mode=mode)
        for name, text in {**FILES, "etc/journal": journal_url}.items():
            add(name, text.encode())
        busybox = BUSYBOX.read_bytes()
        add("bin/busybox", busybox)
        for applet in {*run(str(BUSYBOX), "--list").split()} - {"busybox"}:
            add(f"bin/{applet}", type=tarfile.SYMTYPE, linkname="busybox")
        # Like sudo, a server that was given a capability with setcap, and Debian 12's ping.
        add("opt/setuid/su", busybox, mode=0o4755)
        for name, capability in (("setcap", CAP_NET_BIND_SERVICE), ("ping", CAP_NET_RAW)):
            value = struct.pack("<5I", 0x02000001, 1 << capability, 0, 0, 0).decode("ascii")  # see capabilities(7)
            add(f"opt/{name}/busybox", busybox, pax_headers={"SCHILY.xattr.security.capability": value})
    return gzip.compress(buffer.getvalue(), compresslevel=1)


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
