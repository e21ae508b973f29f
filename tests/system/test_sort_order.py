"""A PostgreSQL image of the same version that sorts text differently never serves indexes in the old order."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import conda_tools, postgres_images
from lab.cluster import Cluster
from lab.distribution import CantBeHad
from lab.ledger import DATA
from lab.volumes import volume_cluster
from lab.workspace import run
from tests.features.databases.test_postgresql_sort_order import DUPLICATE_TAGS, INSERT_AGAIN, USERS
from tests.system.databases import WITHIN_S, Stack, host_of, only_on, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]


@pytest.fixture
def hosts() -> Iterator[Cluster]:
    if reason := conda_tools.why_unavailable("postgresql18"):
        pytest.skip(reason)
    if not Path("/usr/share/i18n/locales/en_US").exists():
        pytest.skip("needs a Debian package: apt-get install locales")
    try:
        images = postgres_images.store()
    except CantBeHad as error:
        pytest.skip(str(error))
    with volume_cluster(images) as lab:
        lab.start(timeout_s=60)
        yield lab


def test_indexes_follow_each_deploy_and_the_rollback_of_a_failed_one(hosts: Cluster, tmp_path: Path) -> None:
    stack, home = Stack(hosts, "shop", tmp_path), hosts.agents[0]
    ledger = stack.ledger()
    run("localedef", "-ien_US", "-fUTF-8", str(tmp_path / "words"), timeout_s=WITHIN_S)
    shutil.copytree("/usr/lib/locale/C.utf8", tmp_path / "bytes")

    def deploy(tag: str, locale: str, *options: str, check: bool = True) -> str:
        image = f"localhost/postgres:{tag}"
        recipe = f"FROM {postgres_images.OLD}\nCOPY {locale} /usr/lib/locale/en_US.utf8\nENV LANG=en_US.utf8 TAG={tag}"
        (tmp_path / "Containerfile").write_text(recipe)
        run(*host_of(home).podman(), "build", "--pull=never", f"--tag={image}", str(tmp_path), timeout_s=WITHIN_S)
        service = ledger.service(f"data:{DATA}", image=image, pull_policy="never", deploy=only_on(home))
        return output(stack.deploy({"db": service}, *options, check=check, data={}))

    def find_index_file() -> str:
        return ledger.query("SELECT pg_relation_filenode('users_pkey')")

    deploy("15.1", "words")
    ledger.query(USERS)
    first_file = find_index_file()

    assert "risk" not in deploy("15.2", "words")
    assert find_index_file() == first_file

    assert "PASSED" in deploy("15.3", "bytes", "--rehearse", "--apply")
    assert ledger.query(INSERT_AGAIN) == "0"
    assert ledger.query("SELECT 'a' < 'B'") == "f"
    assert "Rebuilding the index public.users_pkey" in output(stack.cli("logs", "shop.db"))

    deploy("15.2", "words")
    assert ledger.query("SELECT 'a' < 'B'") == "t"
    assert ledger.query(INSERT_AGAIN) == "0"

    # The rebuild fails on these duplicates, after it has reordered the logins.
    ledger.query(DUPLICATE_TAGS)
    assert "tags_key cannot be rebuilt" in deploy("15.3", "bytes", check=False)
    assert ledger.query("SELECT 'a' < 'B'") == "t"
    assert ledger.query(INSERT_AGAIN) == "0"
