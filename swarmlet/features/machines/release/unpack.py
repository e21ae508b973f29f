"""Create a release's virtual environment from an unpacked archive: `python3 unpack.py LISTING STAGING FINAL`.

`install.sh` runs this file with the distribution's Python, before swarmlet can be imported. Wheels are unzipped
without pip. Files that an installed release already has are hard-linked with their bytecode, so an upgrade costs only
what changed. Large optional libraries stay packed until they are imported (`swarmlet._util.packed_wheels`).
"""

import compileall
import os
import shutil
import sys
import zipfile
from importlib.util import cache_from_source
from pathlib import Path

SITE_PACKAGES = f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
LISTING = "wheels.txt"
PACKED_WHEELS = ("boto3-", "botocore-", "hcloud-", "s3transfer-")
"""The large optional libraries, which stay zipped in `.packed` until they are first imported."""


def create_environment(archive: Path, listing: str, staging: Path, final: Path) -> None:
    """Fill `staging` with an environment that works once it is renamed to `final`.

    Args:
        archive: The unpacked archive.
        listing: The names of the host's wheels: its file in the archive's `targets` directory.
        staging: A directory that does not exist yet.
        final: The release's directory, next to the other releases.
    """
    packages = staging / SITE_PACKAGES

    # If an installed release has the same wheels, hard-link its dependencies instead of unzipping them again.
    listings = sorted(final.parent.glob(f"*/{LISTING}"), key=lambda path: path.stat().st_mtime, reverse=True)
    reusable_packages = next((path.parent / SITE_PACKAGES for path in listings if path.read_text() == listing), None)
    if reusable_packages is None:
        for wheel in listing.split():
            if wheel.startswith(PACKED_WHEELS):
                _add_file(archive / "wheels" / wheel, packages / ".packed" / wheel, installed=None)
                continue
            with zipfile.ZipFile(archive / "wheels" / wheel) as contents:
                contents.extractall(packages)
    else:
        # Leave out the old release's own code, which is the top-level directory `swarmlet`.
        excluded_by_directory = {str(reusable_packages): ["swarmlet"]}
        shutil.copytree(
            reusable_packages,
            packages,
            copy_function=os.link,
            ignore=lambda parent, _: excluded_by_directory.get(parent, []),
        )

    # Add swarmlet's own code.
    for source in (archive / "swarmlet").rglob("*"):
        if source.is_file():
            name = source.relative_to(archive)
            _add_file(source, packages / name, reusable_packages / name if reusable_packages else None)

    # A dependency may ship files that are not meant to compile, so the result is ignored.
    compileall.compile_dir(packages, ddir=final / SITE_PACKAGES, quiet=2)
    _write_programs(staging, final)
    for own_file in ("release.json", "install.sh"):
        shutil.copyfile(archive / own_file, staging / own_file)
    (staging / LISTING).write_text(listing)


def _add_file(source: Path, target: Path, installed: Path | None) -> None:
    """Copy `source` to `target`. If the `installed` file is identical, hard-link it and its bytecode instead."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if installed is None or not installed.is_file() or installed.read_bytes() != source.read_bytes():
        shutil.copyfile(source, target)
        return

    target.hardlink_to(installed)
    if source.suffix != ".py":
        return
    bytecode = Path(cache_from_source(str(installed)))
    if bytecode.exists():
        (target.parent / "__pycache__").mkdir(exist_ok=True)
        Path(cache_from_source(str(target))).hardlink_to(bytecode)


def _write_programs(staging: Path, final: Path) -> None:
    """Write the virtual environment's pyvenv.cfg and launchers, with paths that point into `final`."""
    python = Path(sys.executable).resolve()
    (staging / "pyvenv.cfg").write_text(f"home = {python.parent}\ninclude-system-site-packages = false\n")
    (staging / "bin").mkdir()
    (staging / "bin/python3").symlink_to(python)
    # Both launchers name the release's own path, so that a process that was started through the link `current` keeps
    # its release when that link changes.
    programs = {
        "python": f'#!/bin/sh\nexec {final}/bin/python3 "$@"\n',
        "swarmlet": f"#!{final}/bin/python3 -P\nfrom swarmlet.main.entry import main\n\nmain()\n",
    }
    for name, text in programs.items():
        (staging / "bin" / name).write_text(text)
        (staging / "bin" / name).chmod(0o755)


if __name__ == "__main__":
    create_environment(Path(__file__).parent, Path(sys.argv[1]).read_text(), Path(sys.argv[2]), Path(sys.argv[3]))
