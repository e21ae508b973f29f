"""Building and reading release archives.

An archive is an uncompressed tar, since most of it is wheels:

    release.json    ID, version, feature level and targets
    install.sh      the installer, and `unpack.py`, which it runs
    systems         the supported systems, with their Python versions
    packages        the distribution's packages to install there
    targets/        for each Python version and architecture, the names of its wheels
    wheels/         the locked dependencies
    swarmlet/       the code

The same code and targets always give the same bytes. The digest identifies an archive. The ID identifies the code and
its locked dependencies, so archives for different targets share it.
"""

import hashlib
import io
import json
import re
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from swarmlet.errors import ActionFailed
from swarmlet.features.machines.release.cache import cached, download_wheels
from swarmlet.features.machines.release.systems import PACKAGES, SYSTEMS, TARGETS, Target, UnsupportedSystem

PACKAGE = Path(__file__).parents[3]
"""The `swarmlet` directory of the running code."""
MANIFEST = "release.json"
MANIFEST_BYTES_MAX = 65_536
ID_PATTERN = re.compile(r"[0-9][0-9A-Za-z.+]{0,40}-[0-9a-f]{12}")
OWN_DIRECTORY = "swarmlet/features/machines/release"


class Release(NamedTuple):
    """A release archive on this machine."""

    path: Path
    digest: str
    """The archive's SHA-256, in hexadecimal."""
    version: str
    targets: tuple[Target, ...]
    id: str
    """The version and a hash of the code: the name of the directory in /opt/swarmlet/releases."""
    feature_level: int


def build_release(targets: Iterable[Target], package: Path = PACKAGE) -> Release:
    """Build an archive, or return it from the cache. Blocks, and needs PyPI only for wheels that are not cached.

    Args:
        targets: The platforms of the hosts.
        package: The `swarmlet` directory to release. By default, the code that is running.

    Raises:
        SwarmletError: If a target is not supported, or its wheels cannot be downloaded.
    """
    sorted_targets = sorted(set(targets))
    if not sorted_targets or not set(sorted_targets) <= set(TARGETS):
        raise UnsupportedSystem(f"cannot build a release for {sorted_targets}: choose from {list(TARGETS)}")

    code = _read_code(package)
    version = _read_constant(code["swarmlet/__init__.py"], "__version__")
    file_hashes = {name: hashlib.sha256(content).hexdigest() for name, content in code.items()}
    code_hash = hashlib.sha256(json.dumps(file_hashes, sort_keys=True).encode()).hexdigest()
    release_id = f"{version}-{code_hash[:12]}"
    feature_level = int(_read_constant(code["swarmlet/model/releases/versions.py"], "SUPPORTED_LEVEL"))
    manifest = {"id": release_id, "version": version, "feature_level": feature_level, "targets": sorted_targets}

    def write(path: Path) -> None:
        # `cached` calls this function only if the cache does not have the archive yet.
        contents = {"packages": "".join(f"{name}\n" for name in PACKAGES).encode(), **code}
        contents["systems"] = "".join(f"{system.id}-{system.version} {system.python}\n" for system in SYSTEMS).encode()
        for name in ("install.sh", "unpack.py"):
            contents[name] = code[f"{OWN_DIRECTORY}/{name}"]
        dependencies = _collect_dependencies(sorted_targets, code[f"{OWN_DIRECTORY}/requirements.lock"])
        _write_tar(path, {MANIFEST: json.dumps(manifest).encode(), **contents, **dependencies})

    platforms = "-".join(f"py{target.python}-{target.architecture}" for target in sorted_targets)
    return read_release(cached("archives", f"swarmlet-{release_id}-{platforms}.tar", write))


def read_release(path: Path) -> Release:
    """Read an archive's manifest and compute its digest. Blocks.

    Raises:
        ActionFailed: If the file is not a release archive, is truncated, or would unpack outside its directory.
        OSError: If the file cannot be read.
    """
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        try:
            with tarfile.open(fileobj=file, mode="r:") as archive:
                manifest = json.loads(_read_manifest(archive))
            if not ID_PATTERN.fullmatch(manifest["id"]):
                raise ValueError("its ID is invalid")
            targets = tuple(Target(str(python), str(architecture)) for python, architecture in manifest["targets"])
            version = str(manifest["version"])
            feature_level = int(manifest["feature_level"])
        except (tarfile.TarError, KeyError, TypeError, ValueError) as error:
            message = f"{path} is not a complete release archive ({error}): build one with scripts/release"
            raise ActionFailed("InvalidRelease", message) from error
    return Release(path, digest, version, targets, manifest["id"], feature_level)


def _read_manifest(archive: tarfile.TarFile) -> bytes:
    """Return the archive's manifest. Raises `ValueError` if an entry is no plain file or could escape the directory."""
    for member in archive:
        if not member.isfile() or member.name.startswith("/") or ".." in member.name.split("/"):
            raise ValueError(f"unexpected entry {member.name!r}")
    manifest = archive.extractfile(MANIFEST)
    assert manifest is not None
    return manifest.read(MANIFEST_BYTES_MAX)


def _read_code(package: Path) -> dict[str, bytes]:
    """Return the package's files by archive name, without bytecode, editors' files and the dashboard's source."""
    paths = {path.relative_to(package).as_posix(): path for path in package.rglob("*")}
    code = {}
    for name, path in sorted(paths.items()):
        # Matches hidden files and directories, `__pycache__`, backups that end in `~`, and the frontend's source.
        is_excluded = re.search(r"(^|/)(\.|__pycache__)|~$|^features/dashboard/frontend/", name)
        if not is_excluded and path.is_file():
            code[f"swarmlet/{name}"] = path.read_bytes()
    return code


def _read_constant(source: bytes, name: str) -> str:
    """Read a constant from a module's source, since importing the module could need dependencies."""
    # Matches a line such as `NAME = "1.2"` or `NAME: Final = 3`, and captures the value without quotes.
    match = re.search(rf'(?m)^{name}\b.* = "?([\w.+]+)', source.decode())
    assert match is not None, name
    return match[1]


def _collect_dependencies(targets: Iterable[Target], lock: bytes) -> dict[str, bytes | Path]:
    """Return the archive's entries for the dependencies: the wheels, and for each target a list of its wheels."""
    contents: dict[str, bytes | Path] = {}
    for target in targets:
        wheels = download_wheels(target, lock)
        for wheel in wheels:
            contents[f"wheels/{wheel.name}"] = wheel
        listing = "".join(f"{wheel.name}\n" for wheel in wheels)
        contents[f"targets/python{target.python}-{target.architecture}"] = listing.encode()
    return contents


def _write_tar(path: Path, contents: Mapping[str, bytes | Path]) -> None:
    """Write files with the defaults of `TarInfo`: owned by root, mode 0644, and no timestamp.

    The manifest comes last, so an archive that was cut short between two files does not pass for a release.
    """
    with tarfile.open(path, "w", format=tarfile.GNU_FORMAT) as archive:
        for name in sorted(contents, key=lambda name: (name == MANIFEST, name)):
            source = contents[name]
            content = source.read_bytes() if isinstance(source, Path) else source
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
