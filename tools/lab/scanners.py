"""Stand-ins for the images of syft and grype, a vulnerability database with a few records, and images to scan.

Anchore's images are a static binary as the entry point, and so are these, made from conda-forge's builds.
"""

import hashlib
import io
import json
import re
import sqlite3
import sys
import tarfile
import threading
import time
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from lab import conda_tools
from lab.hosts import NamespaceHost
from lab.image import BUSYBOX
from lab.workspace import run

IMAGES = {"syft": "localhost/lab-syft:1", "grype": "localhost/lab-grype:1"}
SETTINGS = {f"scanning.{tool}_image": image for tool, image in IMAGES.items()}
_ID = "id integer PRIMARY KEY AUTOINCREMENT"
_TABLES = (
    "db_metadata (build_timestamp datetime NOT NULL,model integer NOT NULL,revision integer NOT NULL,"
    "addition integer NOT NULL)",
    f"blobs ({_ID},value text NOT NULL)",
    "providers (id text,PRIMARY KEY (id))",
    f"packages ({_ID},ecosystem text,name text)",
    f"operating_systems ({_ID},name text,release_id text,major_version text,minor_version text,channel text,"
    "codename text)",
    f"vulnerability_handles ({_ID},name text NOT NULL,status text NOT NULL,provider_id text NOT NULL,blob_id integer)",
    f"affected_package_handles ({_ID},vulnerability_id integer NOT NULL,operating_system_id integer,"
    "package_id integer,blob_id integer)",
)
"""The part of grype's schema 6 that has records here. Its import adds the rest."""
NEWER_ROWS = "INSERT INTO packages VALUES (NULL,'deb','libc'), (NULL,'deb','libc')"
"""Rows that break a unique index of this grype, as if a newer schema told them apart (anchore/grype#3133)."""


class Advisory(NamedTuple):
    """A vulnerability of a Python package, or of a source package of Debian 12."""

    id: str
    cve: str
    ecosystem: str
    """`python` or `deb`."""
    package: str
    fixed_in: str = ""
    severity: str = ""


def install_scanner_images(host: NamespaceHost) -> None:
    """Put the stand-in images into a host's Podman. Its agent needs `SETTINGS` to use them."""
    for tool, image in IMAGES.items():
        archive = host.directory / f"{tool}.tar"
        write_scanner_root(tool, archive)
        entry_point = f'ENTRYPOINT ["/{tool}"]'
        run(*host.podman(), "import", "--change", entry_point, str(archive), image, timeout_s=600)
        archive.unlink()


def write_scanner_root(tool: str, archive: Path) -> None:
    """Write a tar file of a root directory that has the program at `/TOOL`."""
    with tarfile.open(archive, "w") as root:
        root.add(conda_tools.install(tool).resolve(), tool)
        for library in re.findall(r"/\S+", run("ldd", "/bin/true")):  # these builds need the dynamic loader
            root.add(Path(library).resolve(), library)


def write_database(
    path: Path,
    advisories: Iterable[Advisory],
    age_s: float = 0.0,
    schema: tuple[int, int, int] = (6, 1, 4),
    statement: str = "",
) -> Path:
    """Write a `.tar.gz` of a database for grype, after a last SQL statement, and return its path."""
    plain = path.with_name("vulnerability.db")
    with closing(sqlite3.connect(plain)) as database:

        @cache  # packages must be unique
        def add(table: str, *values: object) -> int | None:
            return database.execute(f"INSERT INTO {table} VALUES (NULL{',?' * len(values)})", values).lastrowid

        for table in _TABLES:
            database.execute(f"CREATE TABLE {table}")
        built = datetime.fromtimestamp(int(time.time() - age_s), UTC)
        database.execute("INSERT INTO db_metadata VALUES (?,?,?,?)", [str(built), *schema])
        database.execute("INSERT INTO providers VALUES ('lab')")
        debian = add("operating_systems", "debian", "debian", "12", "", "", "bookworm")
        for advisory in advisories:
            is_debian, fixed_in = advisory.ecosystem == "deb", advisory.fixed_in
            ratings = [{"scheme": "CHML", "value": advisory.severity, "rank": 1}] if advisory.severity else []
            details = {"id": advisory.id, "aliases": [advisory.cve], "severities": ratings}
            affected = {
                "version": {"type": "dpkg" if is_debian else "python", "constraint": fixed_in and f"<{fixed_in}"},
                "fix": {"version": fixed_in, "state": "fixed"} if fixed_in else {"state": "not-fixed"},
            }
            add(
                "affected_package_handles",
                add("vulnerability_handles", advisory.id, "active", "lab", add("blobs", json.dumps(details))),
                debian if is_debian else None,
                add("packages", advisory.ecosystem, advisory.package),
                add("blobs", json.dumps({"cves": [advisory.cve], "ranges": [affected]})),
            )
        database.execute(statement)
        database.commit()
    with tarfile.open(path, "w:gz") as archive:
        archive.add(plain, plain.name)
    plain.unlink()
    return path


class DatabaseServer(ThreadingHTTPServer):
    """A server with the layout of Anchore's. It responds with 503 until a database is published."""

    def __init__(self, address: str) -> None:
        files, requests = self.files, self.requests = dict[str, bytes](), list[str]()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                requests.append(self.path)
                self.send_response(200 if self.path in files else 503)
                self.end_headers()
                self.wfile.write(files.get(self.path, b""))

            def log_message(self, *_: object) -> None:
                return

        super().__init__((address, 0), Handler)
        self.url = f"http://{address}:{self.server_port}/databases"

    def publish(self, archive: Path, checksum: str = "") -> None:
        built, content = datetime.now(UTC).strftime("%FT%TZ"), archive.read_bytes()
        name = f"vulnerability-db_v6.1.4_{built}.tar.gz"
        listing = {"status": "active", "schemaVersion": "v6.1.4", "built": built, "path": name}
        listing["checksum"] = checksum or _digest(content)
        self.files[f"/databases/v6/{name}"] = content
        self.files["/databases/v6/latest.json"] = json.dumps(listing).encode()


@contextmanager
def serve_databases(address: str) -> Iterator[DatabaseServer]:
    """Run a `DatabaseServer` during the block."""
    with DatabaseServer(address) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def fetch_python_package(name: str, version: str) -> dict[str, bytes]:
    """Return the installed files of a release on PyPI. They are only scanned, never run."""
    directory = conda_tools.CACHE / f"wheel-{name}-{version}"
    if not any(directory.glob("*.whl")):
        options = ("--no-deps", "--only-binary", ":all:", "--dest", str(directory))
        run(sys.executable, "-m", "pip", "download", *options, f"{name}=={version}", timeout_s=300)
    with zipfile.ZipFile(next(directory.glob("*.whl"))) as wheel:
        return {f"usr/lib/python3/site-packages/{path}": wheel.read(path) for path in wheel.namelist()}


def debian_files(release: int, packages: Mapping[str, str]) -> dict[str, bytes]:
    """Return the files that identify a Debian release and its packages, which are given as `NAME: SOURCE VERSION`."""
    entries = (
        f"Package: {name}\nStatus: install ok installed\nArchitecture: all\nSource: {source}\nVersion: {version}\n\n"
        for name, (source, version) in ((name, text.split()) for name, text in packages.items())
    )
    return {
        "etc/os-release": f'ID=debian\nNAME="Debian GNU/Linux"\nVERSION_ID="{release}"\n'.encode(),
        "var/lib/dpkg/status": "".join(entries).encode(),
    }


def pack_layer(files: Mapping[str, bytes]) -> bytes:
    """Return an uncompressed layer."""
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as layer:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            layer.addfile(entry, io.BytesIO(data))
    return content.getvalue()


def write_image(
    directory: Path,
    layers: Mapping[str, Sequence[bytes]],
    *,
    can_run: bool = True,
    entrypoint: Sequence[str] = (),
    user: str = "",
) -> Path:
    """Write an OCI layout from the layers of each architecture. With several, its image is an index."""
    (blobs := directory / "blobs/sha256").mkdir(parents=True)

    def store(kind: str, content: object) -> dict[str, object]:
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        (blobs / _digest(data).partition(":")[2]).write_bytes(data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": _digest(data), "size": len(data)}

    def store_manifest(kind: str, **fields: object) -> dict[str, object]:
        return store(kind, {"schemaVersion": 2, "mediaType": f"application/vnd.oci.image.{kind}", **fields})

    base, images = [pack_layer({"sleep": BUSYBOX.read_bytes()})] if can_run else [], []
    for architecture, own in layers.items():
        platform = {"os": "linux", "architecture": architecture}
        root = {"type": "layers", "diff_ids": [_digest(layer) for layer in (*base, *own)]}
        program = {"Entrypoint": entrypoint} if entrypoint else {"Cmd": ["/sleep", "3600"]}
        program |= {"User": user} if user else {}
        config = store("config.v1+json", {**platform, "rootfs": root, "config": program})
        parts = [store("layer.v1.tar", layer) for layer in (*base, *own)]
        images.append(store_manifest("manifest.v1+json", config=config, layers=parts) | {"platform": platform})
    top = images if len(images) == 1 else [store_manifest("index.v1+json", manifests=images)]
    (directory / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": top}))
    (directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    return directory


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
