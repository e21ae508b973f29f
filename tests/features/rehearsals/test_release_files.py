"""Files that an image has copied into a volume, with real layers and directories."""

import io
import os
import shutil
import subprocess
import tarfile
import time
from pathlib import Path

import pytest

from swarmlet.cluster.transport import RemoteError
from swarmlet.features.rehearsals.core.comparison import DataComparison, Measurement, compare_data
from swarmlet.features.rehearsals.core.profiles import FileProfile, VolumeProfile
from swarmlet.features.rehearsals.disk import files
from swarmlet.features.rehearsals.disk.layers import hash_layers
from swarmlet.features.rehearsals.disk.messages import FindCopies, ReadVolume, plan_volume
from swarmlet.features.rehearsals.disk.volume import find_copies, profile_directory
from swarmlet.features.rehearsals.release_files import ReleaseFileSearch, VolumeOrigins
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.rehearsals import FindingKind
from swarmlet.model.volumes import Volume
from swarmlet.node.registries.errors import ImageNotFound
from tests.features.rehearsals.core.test_comparison import list_risks

UPGRADE = "rm -r code; cp -a ../new code"
EDIT_BETWEEN_SAMPLES = "printf edit | dd of=code/bundle.js bs=1 seek=10000 conv=notrunc status=none"


class Site:
    """Two images, a volume into which the old one was copied, and a clone of that volume."""

    def __init__(self, root: Path, old_count: int = 3, new_count: int = 2) -> None:
        self.root = root
        self.reads: list[str] = []
        self.lacks_rpc = False
        for version, count in (("old", old_count), ("new", new_count)):
            code = root / version
            code.mkdir()
            for number in range(count):
                (code / f"{version}-{number}.php").write_text(f"<?php {version} {number}")
            (code / "bundle.js").write_bytes(version.encode() * files.WHOLE_FILE_BYTES_MAX)
            (code / "index.php").symlink_to(f"{version}-0.php")
            (code / "empty").touch()
            with tarfile.open(root / f"{version}.layer", "w:gz") as layer:
                layer.add(code, "usr/src/app")
        (root / "parent").mkdir()
        self.run("parent", "cp -a ../old code; mkdir data; echo Dear Bob > data/letter")

    def run(self, volume: str, script: str) -> None:
        subprocess.run(["sh", "-ec", script], cwd=self.root / volume, check=True)

    async def rehearse(self, release: str, *, current_release: str = "", production: str = "") -> DataComparison:
        shutil.copytree(self.root / "parent", self.root / "clone", symlinks=True)
        origins = VolumeOrigins(a_volume("clone"), a_volume("parent"), time.time(), ["old"], ["new"])
        first = self.measure("", VolumeProfile("html"))
        second = self.measure(current_release, first.volumes["html"])
        after = self.measure(release, first.volumes["html"])
        self.run("parent", production)
        after = await ReleaseFileSearch(self.fetch_layers, self.search).run({"html": origins}, first, second, after)
        return compare_data(first, second, after)

    def measure(self, script: str, earlier: VolumeProfile) -> Measurement:
        self.run("clone", script)
        return Measurement(0, {"html": profile_directory(self.root / "clone", ReadVolume(plan_volume(earlier, {})))})

    async def fetch_layers(self, image: str) -> list[Path]:
        self.reads.append(image)
        if not os.access(self.root / f"{image}.layer", os.F_OK):
            raise ImageNotFound("it is gone")
        return [self.root / f"{image}.layer"]

    async def search(self, volume: Volume, query: FindCopies) -> tuple[FileProfile, ...]:
        self.reads.append(volume.name)
        if self.lacks_rpc:
            raise RemoteError("UnknownMethod", "this peer has no such method")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(files, "FILES_MAX", 1000)
            return find_copies(self.root / volume.name, query).files


def a_volume(name: str) -> Volume:
    return Volume(name=name, id=VolumeId("v1"), stack=StackName("shop"), node=NodeId("f" * 16), created_at=0)


def list_notes(comparison: DataComparison) -> list[str]:
    return [f"{note.subject} {note.change}" for note in comparison.findings if note.kind is FindingKind.NOTE]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture
def large_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """A site with too many files to list, whose new image has fewer."""
    monkeypatch.setattr(files, "FILES_MAX", 20)
    return Site(tmp_path, old_count=100, new_count=60)


async def test_replaced_code_is_only_noted(site: Site) -> None:
    comparison = await site.rehearse(UPGRADE)

    assert (list_risks(comparison), comparison.may_have_noise) == ([], False)
    assert list_notes(comparison) == ["html/ 5 files of the old image replaced"]


async def test_note_is_not_hidden_by_noise_on_the_same_volume(site: Site) -> None:
    site.run("parent", "seq 100 > app.log")

    comparison = await site.rehearse(UPGRADE, current_release="echo started >> app.log")

    assert list_notes(comparison) == ["html/ 5 files of the old image replaced"]


@pytest.mark.parametrize(
    ("edit", "path"),
    [
        ("echo mine > code/plugin.php", "code/plugin.php"),
        ("printf '<?php odd 1' > code/old-1.php", "code/old-1.php"),
        (EDIT_BETWEEN_SAMPLES, "code/bundle.js"),
        ("printf old-0.php > code/named-like-a-target", "code/named-like-a-target"),
        ("cp ../new/new-0.php code/own; echo >> code/own", "code/own"),
    ],
)
async def test_own_or_edited_file_among_the_code_is_data(site: Site, edit: str, path: str) -> None:
    site.run("parent", edit)

    (risk,) = list_risks(await site.rehearse(UPGRADE))

    assert f"1 file, {path} " in risk


async def test_large_file_that_production_has_edited_since_is_data(site: Site) -> None:
    (risk,) = list_risks(await site.rehearse(UPGRADE, production=EDIT_BETWEEN_SAMPLES))

    assert "1 file, code/bundle.js" in risk


async def test_copy_that_the_current_release_edits_is_data(site: Site) -> None:
    (risk,) = list_risks(await site.rehearse(UPGRADE, current_release="echo order >> code/old-1.php"))

    assert "deleted: 1 file, code/old-1.php" in risk


@pytest.mark.parametrize("damage", ["rm old.layer", "truncate -s 200 old.layer"])
async def test_findings_stand_if_the_image_cannot_be_read(site: Site, damage: str) -> None:
    site.run(".", damage)

    comparison = await site.rehearse(UPGRADE)

    assert "deleted: 3 files" in str(list_risks(comparison))
    assert "whether changed files came from the image old" in str(comparison.not_checked)


async def test_large_files_are_data_if_the_node_cannot_search(site: Site) -> None:
    site.lacks_rpc = True

    comparison = await site.rehearse(UPGRADE)

    (risk,) = list_risks(comparison)
    assert "1 file, code/bundle.js" in risk
    assert "whether more files of html came from the old image" in str(comparison.not_checked)


@pytest.mark.parametrize(
    ("current_release", "release", "reads"),
    [("", "echo more > code/added", []), ("rm data/letter", "", []), ("", "rm data/letter", ["old"])],
)
async def test_only_a_risk_causes_reads(site: Site, current_release: str, release: str, reads: list[str]) -> None:
    await site.rehearse(release, current_release=current_release)

    assert site.reads == reads


def test_only_files_of_the_wanted_sizes_are_hashed(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "layer", "w") as layer:
        for size_bytes in range(3):
            entry = tarfile.TarInfo(f"file-{size_bytes}")
            entry.size = size_bytes
            layer.addfile(entry, io.BytesIO(b"x" * size_bytes))

    contents = hash_layers([tmp_path / "layer"], {0, 2})

    assert contents is not None and list(contents.values()) == [2]


async def test_fewer_files_of_code_are_no_loss_in_a_counted_volume(large_site: Site) -> None:
    comparison = await large_site.rehearse(UPGRADE)

    assert list_risks(comparison) == []
    assert "html has 40 files fewer from its images" in list_notes(comparison)


@pytest.mark.parametrize(
    ("release", "production"),
    [
        ("rm data/letter", ""),
        ("rm data/empty", ""),
        ("rm data/letter", "cp code/old-1.php data/later; touch -d tomorrow data/later"),
    ],
)
async def test_code_hides_no_lost_file_in_a_counted_volume(large_site: Site, release: str, production: str) -> None:
    large_site.run("parent", "touch data/empty")

    comparison = await large_site.rehearse(f"{UPGRADE}; {release}", production=production)

    assert "loses-data: html deleted: at least 1 of 105 files" in list_risks(comparison)


async def test_count_stands_if_the_new_image_cannot_be_read(large_site: Site) -> None:
    large_site.run(".", "rm new.layer")

    assert list_risks(await large_site.rehearse(UPGRADE)) == ["loses-data: html deleted: at least 40 of 104 files"]
