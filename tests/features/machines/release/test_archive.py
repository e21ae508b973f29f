"""Building and reading archives, with real pip and an index that is a directory with one small wheel."""

import hashlib
import io
import os
import re
import shutil
import subprocess
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

import swarmlet
from lab.cluster import ROOT
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.release import Target, build_release, detect_target, read_release
from swarmlet.model.releases.versions import SUPPORTED_LEVEL

ARM = Target("3.13", "arm64")
WHEEL = "native-1.0-cp313-cp313-manylinux_2_28_aarch64.whl"
LOCK = "features/machines/release/requirements.lock"


def a_package(directory: Path, patch: pytest.MonkeyPatch) -> Path:
    """Return a part of swarmlet whose only dependency is `WHEEL`, and point pip and the cache into `directory`."""
    package, index = directory / "swarmlet", directory / "index"
    shutil.copytree(ROOT / "swarmlet/features/machines/release", package / "features/machines/release")
    shutil.copytree(ROOT / "swarmlet/model/releases", package / "model/releases")
    shutil.copy(ROOT / "swarmlet/__init__.py", package)
    index.mkdir()
    with zipfile.ZipFile(index / WHEEL, "w") as wheel:
        wheel.writestr("native-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: native\nVersion: 1.0\n")
        wheel.writestr("native-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\n")
    digest = hashlib.sha256((index / WHEEL).read_bytes()).hexdigest()
    (package / LOCK).write_text(f"native==1.0 --hash=sha256:{digest}\n")
    patch.setenv("PIP_NO_INDEX", "1")
    patch.setenv("PIP_FIND_LINKS", str(index))
    patch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
    return package


@pytest.fixture(scope="module")
def downloaded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("downloaded")
    with pytest.MonkeyPatch.context() as patch:
        build_release([ARM], a_package(directory, patch))
    return directory


@pytest.fixture
def package(downloaded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A package that has been built once, on a machine that has since lost its index."""
    for name in ("swarmlet", "cache"):
        shutil.copytree(downloaded / name, tmp_path / name)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "swarmlet"


def test_archive_holds_the_installer_and_the_wheels_of_another_platform(package: Path) -> None:
    release = build_release([ARM], package)

    names = subprocess.check_output(["tar", "-tf", release.path], text=True).split()
    assert {"install.sh", "targets/python3.13-arm64", f"wheels/{WHEEL}", "swarmlet/__init__.py"} <= set(names)
    assert (release.version, release.feature_level, release.targets) == (swarmlet.__version__, SUPPORTED_LEVEL, (ARM,))
    assert release.digest == hashlib.sha256(release.path.read_bytes()).hexdigest()


def test_archive_holds_the_built_dashboard_but_not_its_source(package: Path) -> None:
    for name in ("static/app.js", "frontend/node_modules/preact/index.js"):
        (package / "features/dashboard" / name).parent.mkdir(parents=True)
        (package / "features/dashboard" / name).touch()

    names = subprocess.check_output(["tar", "-tf", build_release([ARM], package).path], text=True).split()

    assert [name for name in names if "dashboard" in name] == ["swarmlet/features/dashboard/static/app.js"]


def test_same_code_gives_the_same_bytes_whatever_its_times_modes_and_bytecode(package: Path) -> None:
    first = build_release([ARM], package)
    first.path.unlink()
    os.utime(package / "__init__.py", (1, 1))
    (package / "__init__.py").chmod(0o700)
    (package / "__pycache__").mkdir()
    (package / "__pycache__/x.pyc").touch()
    (package / ".DS_Store").touch()

    assert build_release([ARM, ARM], package) == first


def test_changed_code_is_a_new_release_and_needs_no_index(package: Path) -> None:
    first = build_release([ARM], package)
    (package / "new.py").touch()

    second = build_release([ARM], package)

    assert second.id != first.id and second.digest != first.digest


def test_old_archives_are_pruned_unless_used_recently(package: Path) -> None:
    paths = []
    for number in range(5):
        (package / "new.py").write_text(str(number))
        paths.append(build_release([ARM], package).path)
        if number == 1:
            os.utime(paths[number], (1, 1))

    assert [path.exists() for path in paths] == [True, False, True, True, True]


def test_wheel_with_another_hash_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = a_package(tmp_path, monkeypatch)
    (package / LOCK).write_text(f"native==1.0 --hash=sha256:{'0' * 64}\n")

    with pytest.raises(SwarmletError, match="DO NOT MATCH THE HASHES"):
        build_release([ARM], package)

    assert list((tmp_path / "cache").glob("swarmlet/releases/*/*")) == []


def test_damaged_wheel_in_the_cache_is_refused(package: Path) -> None:
    next(package.parent.rglob(WHEEL)).write_text("damaged")
    (package / "new.py").touch()

    with pytest.raises(SwarmletError, match="do not match their hashes: delete"):
        build_release([ARM], package)


def test_archive_that_is_cut_short_anywhere_is_refused(package: Path, tmp_path: Path) -> None:
    content = build_release([ARM], package).path.read_bytes().rstrip(b"\0")

    for size in (*range(0, len(content), 5 * 512), len(content) - 1):
        (tmp_path / "cut.tar").write_bytes(content[:size])
        with pytest.raises(SwarmletError, match="is not a complete release archive"):
            read_release(tmp_path / "cut.tar")


@pytest.mark.parametrize("name", ["../outside", "/etc/outside", "release.json"])
def test_archive_that_would_write_elsewhere_is_refused(package: Path, name: str) -> None:
    path = build_release([ARM], package).path
    content = b'{"id": "../../x", "version": "1", "feature_level": 1, "targets": []}'
    with tarfile.open(path, "a") as archive:
        member = tarfile.TarInfo(name)
        member.size = len(content)
        archive.addfile(member, io.BytesIO(content))

    with pytest.raises(SwarmletError, match=r"unexpected entry|ID is invalid"):
        read_release(path)


def test_lock_has_every_dependency_and_no_marker_that_differs_between_laptop_and_host() -> None:
    """pip evaluates markers for the machine that downloads, even with `--platform`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [line for name in ("ec2", "hetzner") for line in project["optional-dependencies"][name]]
    lock = (ROOT / "swarmlet" / LOCK).read_text()

    required = {re.split(r"[^\w-]", line)[0] for line in (*project["dependencies"], *extras)}
    assert required <= set(re.findall(r"(?m)^[\w-]+", lock))
    conditions = {part for marker in re.findall(r" ; (.*) \\", lock) for part in marker.split(" and ")}
    assert {part for part in conditions if not part.endswith(("!= 'PyPy'", "== 'win32'"))} == set()


@pytest.mark.parametrize(
    ("os_release", "machine", "target"),
    [
        ('VERSION_ID="12"\nID=debian\n', "x86_64\n", Target("3.11", "amd64")),
        ('ID=ubuntu\nID_LIKE=debian\nVERSION_ID="24.04"\n', "aarch64", Target("3.12", "arm64")),
        ('ID=ubuntu\nVERSION_ID="26.04"\n', "x86_64", Target("3.14", "amd64")),
    ],
)
def test_target_is_detected(os_release: str, machine: str, target: Target) -> None:
    assert detect_target(os_release, machine) == target


@pytest.mark.parametrize(
    ("os_release", "machine", "named"),
    [
        ('PRETTY_NAME="Ubuntu 22.04.4 LTS"\nID=ubuntu\nVERSION_ID="22.04"', "x86_64", "'Ubuntu 22.04.4 LTS'"),
        ("", "x86_64", "'unknown'"),
        ("ID=debian\nVERSION_ID=13", "armv7l", "'armv7l'"),
    ],
)
def test_unsupported_system_is_named(os_release: str, machine: str, named: str) -> None:
    with pytest.raises(SwarmletError, match=f"{named} is not supported: use"):
        detect_target(os_release, machine)


def test_only_an_unsupported_system_gets_the_target_of_its_own_python() -> None:
    assert detect_target("ID=fedora", "aarch64", python="3.14") == Target("3.14", "arm64")
    assert detect_target("ID=fedora", "x86_64", python="3.15") == Target("3.15", "amd64")
    assert detect_target("ID=debian\nVERSION_ID=12", "x86_64", python="3.14") == Target("3.11", "amd64")
