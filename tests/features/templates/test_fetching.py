"""Catalogues in folders and in real Git repositories, on the user's machine and in the agent's sandbox."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.forges import StandInForge
from lab.workspace import run
from swarmlet.features.git.core.remotes import GitFailed
from swarmlet.features.git.repository import run_with_git
from swarmlet.features.templates import fetching
from swarmlet.features.templates.core.catalogue import Catalogue, TemplateRefused, find_template, search_templates
from swarmlet.features.templates.fetching import FetchFailed, fetch_repository, read_folder
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import Address
from swarmlet.outbound.rules import OutboundRules
from tests.features.templates.template_builders import NOTES, write_files

pytestmark = pytest.mark.needs("git")
FILES = {
    "LICENSE": "MIT License\n\nCopyright (c) Ada\n\nPermission is granted",
    "templates/compose/notes.yaml": NOTES,
    "templates/compose/retired.yaml": f"# ignore: true\n{NOTES}",
    "blueprints/notes/template.toml": "",
    "blueprints/notes/docker-compose.yml": NOTES,
    "blueprints/wiki/template.toml": "",
    "blueprints/wiki/docker-compose.yml": NOTES,
    "blueprints/wiki/meta.json": '{"description": "Pages and notes"}',
}
IDS = ["dokploy/notes", "dokploy/wiki", "coolify/notes"]


@pytest.fixture
def forge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInForge]:
    monkeypatch.setenv("no_proxy", "*")
    with closing(StandInForge(tmp_path / "server")) as forge:
        forge.is_public = True
        yield forge


def list_ids(catalogue: Catalogue) -> list[str]:
    return [template.id for template in catalogue.templates]


def test_a_folder_may_be_a_catalogue_a_part_of_one_or_a_single_template(tmp_path: Path) -> None:
    write_files(tmp_path, FILES)

    assert list_ids(read_folder(tmp_path)) == IDS
    assert list_ids(read_folder(tmp_path / "templates/compose")) == ["coolify/notes"]
    assert list_ids(read_folder(tmp_path / "blueprints")) == IDS[:2]
    assert list_ids(read_folder(tmp_path / "blueprints/wiki")) == ["dokploy/wiki"]


def test_a_catalogues_own_compose_file_is_no_template(tmp_path: Path) -> None:
    write_files(tmp_path, {**FILES, "docker-compose.dev.yml": NOTES})

    assert list_ids(read_folder(tmp_path)) == IDS


def test_names_and_words_select_templates(tmp_path: Path) -> None:
    templates = read_folder(write_files(tmp_path, FILES)).templates

    assert [template.id for template in search_templates(templates, ["Wiki"])] == ["dokploy/wiki", "coolify/notes"]
    assert find_template(templates, "wiki").id == "dokploy/wiki"
    with pytest.raises(TemplateRefused, match="write dokploy/notes or coolify/notes"):
        find_template(templates, "notes")
    with pytest.raises(TemplateRefused, match="try dokploy/wiki"):
        find_template(templates, "wik")


def test_links_and_pipes_are_not_read(tmp_path: Path, forge: StandInForge) -> None:
    private = write_files(tmp_path / "private", {"a.yaml": NOTES, "template.toml": "", "docker-compose.yml": NOTES})
    links = {"LICENSE": private / "a.yaml", "templates/compose/link.yaml": private / "a.yaml", "blueprints/a": private}
    checkout = forge.check_out(tmp_path / "checkout")
    checkout.push({**FILES, **links})
    os.mkfifo(checkout.directory / "pipe.yaml")

    for catalogue in (read_folder(checkout.directory), fetch_repository(forge.url)):
        assert list_ids(catalogue) == IDS and not catalogue.templates[0].licence


def test_only_the_templates_of_a_repository_are_downloaded(
    tmp_path: Path, forge: StandInForge, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = forge.check_out(tmp_path / "checkout").push({**FILES, "video": os.urandom(2 << 20).hex()})
    monkeypatch.setattr(fetching, "DOWNLOAD_MIB_MAX", 1)
    with pytest.raises(FetchFailed):  # this server sends everything
        fetch_repository(forge.url)
    run("git", "-C", str(forge.directory / "team/shop.git"), "config", "uploadpack.allowFilter", "true")

    catalogue = fetch_repository(forge.url)

    assert list_ids(catalogue) == IDS
    assert (catalogue.templates[0].commit, catalogue.templates[0].licence) == (commit, "MIT License, Copyright (c) Ada")


async def test_the_agent_fetches_only_through_its_guard(tmp_path: Path, forge: StandInForge) -> None:
    forge.check_out(tmp_path / "checkout").push(FILES)
    store = VolumeStore(tmp_path / "volumes")
    rules = OutboundRules(allowed=(Address("127.0.0.1", forge.port),))

    async def fetch(rules: OutboundRules) -> str:
        return await run_with_git(store, rules, forge.url, fetching.__name__, 60, 1 << 20)

    try:
        assert list_ids(Catalogue.model_validate_json(await fetch(rules))) == IDS
        with pytest.raises(GitFailed, match=r"outbound\.allow"):
            await fetch(OutboundRules())
        forge.intercept = lambda _path, _has_token: (403, b"a private page", {"Content-Type": "text/plain"})
        with pytest.raises(GitFailed, match=r"^git cannot read it: check that it is a public repository[a-z ]*$"):
            await fetch(rules)
    finally:
        await store.close()
