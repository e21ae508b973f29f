"""Garbage collection: its roots, and its safety while pushes, deploys and removals are in flight."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.features.images.catalog import changes, garbage, queries
from swarmlet.features.images.catalog.errors import CatalogError
from swarmlet.features.images.catalog.garbage import SHORT_RETENTION, Garbage, Retention, find_garbage
from swarmlet.features.images.catalog.manifests import compute_digest, parse_manifest
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.images import IMAGE_BLOBS, IMAGE_MANIFESTS, IMAGE_TAGS, ImageManifest
from swarmlet.model.objects import Task
from swarmlet.model.revisions import Revision
from swarmlet.model.transaction import Delete, Put, RevisionPrecondition, Transaction, build_write
from swarmlet.workloads.controllers.services.revision_history import HISTORY_MAX
from tests.features.images.oci_builders import BANK, CONFIG, NGINX, WEB, Catalog, a_manifest, a_service, an_index
from tests.tiers import scaled

MONTH_S = 30 * 24 * 3600.0
Actor = Iterator[None]
"""Yields wherever others may act, in particular between building a transaction and submitting it."""


def collect(catalog: Catalog, after_s: float = MONTH_S, retention: Retention | None = None) -> Garbage:
    catalog.now += after_s
    found = find_garbage(catalog.state, catalog.now, retention or Retention())
    assert all(map(catalog.submit, found.transactions))
    return found


def is_complete(catalog: Catalog, manifest: ImageManifest) -> bool:
    """Return whether a manifest, its children and all their files are recorded."""
    state, repository = catalog.state, manifest.repository
    children = [queries.find_manifest(state, repository, child.digest) for child in manifest.children]
    return (
        queries.find_manifest(state, repository, manifest.digest) is not None
        and queries.digests_of(manifest).keys() <= state.image_blobs.keys()
        and all(child and is_complete(catalog, child) for child in children)
    )


def test_untagged_children_of_a_tagged_index_stay() -> None:
    """distribution#3178."""
    catalog = Catalog()
    catalog.push_image(WEB, b"amd64")
    catalog.push_image(WEB, b"arm64")
    index = catalog.push(WEB, an_index(a_manifest(b"amd64"), a_manifest(b"arm64")), tag="1")

    assert collect(catalog).manifests == ()
    assert is_complete(catalog, index)


def test_moved_tag_frees_only_what_the_new_image_does_not_share() -> None:
    catalog = Catalog()
    old, new = catalog.push_image(WEB, b"old", "1"), catalog.push_image(WEB, b"new", "1")

    assert collect(catalog, Retention().upload_s - 1).transactions == ()
    assert {blob.digest for blob in collect(catalog, 1).blobs} == {old.digest, compute_digest(b"old")}
    assert is_complete(catalog, new) and collect(catalog).transactions == ()


def test_image_goes_before_its_day_is_over_once_it_has_left_a_full_history() -> None:
    catalog = Catalog()
    assert catalog.submit(catalog.build_upload(WEB, b"of a slow push"))
    dropped, pushed_again, *retained = images = [
        catalog.push_image(WEB, b"%d" % index) for index in range(HISTORY_MAX + 2)
    ]
    for number, image in enumerate(retained, 1):
        assert collect(catalog, 1).transactions == ()
        service = a_service(f"{WEB}:1@{image.digest}")
        revision = Revision(
            service=service.id, number=number, revision=service.revision, spec=service.spec, started_at=catalog.now
        )
        catalog.submit(build_write(revision, None))
    images.append(catalog.push_image(WEB, b"not deployed yet"))
    catalog.submit(catalog.build_upload(WEB, b"1"))

    found = collect(catalog, 1)

    assert {manifest.digest for manifest in found.manifests} == {dropped.digest, pushed_again.digest}
    assert {blob.digest for blob in found.blobs} == {dropped.digest, pushed_again.digest, compute_digest(b"0")}
    assert all(is_complete(catalog, image) for image in images[2:])


def test_referrers_live_as_long_as_their_subject() -> None:
    catalog = Catalog()
    catalog.push_image(WEB, b"layer", "1")
    sbom = catalog.push(WEB, content := a_manifest(b"sbom", refers_to=a_manifest(b"layer")), b"sbom")
    signature = catalog.push(WEB, a_manifest(b"signature", refers_to=content), b"signature")
    collect(catalog)
    assert is_complete(catalog, sbom) and is_complete(catalog, signature)

    catalog.submit(changes.build_tag_removal(catalog.state, WEB, "1"))
    collect(catalog)

    assert not catalog.state.image_manifests and not catalog.state.image_blobs


@pytest.mark.parametrize("repository", [WEB, NGINX])
@pytest.mark.parametrize("user", ["service", "revision", "task", "unpinned task"])
def test_image_in_use_stays(repository: str, user: str) -> None:
    catalog = Catalog()
    image = catalog.push_image(repository, b"layer")
    service = a_service(f"{repository}:gone" + ("" if user == "unpinned task" else f"@{image.digest}"))
    revision = Revision(service=service.id, number=1, revision=service.revision, spec=service.spec, started_at=0)
    task = Task(
        id=TaskId("t"),
        service=service.id,
        slot=1,
        node=NodeId("a"),
        revision=service.revision,
        template=service.spec.template,
        created_at=0,
        image_digest=image.digest if user == "unpinned task" else "",
    )
    catalog.submit(build_write({"service": service, "revision": revision}.get(user, task), None))

    collect(catalog)

    assert is_complete(catalog, image)


def test_unused_upstream_image_goes_with_its_tag_by_age_or_under_disk_pressure() -> None:
    """spegel#1378: a tag must never resolve to a digest that is gone."""
    for after_s, retention in ((Retention().cache_s, Retention()), (SHORT_RETENTION.cache_s, SHORT_RETENTION)):
        catalog = Catalog()
        catalog.push_image(NGINX, b"layer", "1")
        assert collect(catalog, after_s - 1, retention).manifests == ()

        collect(catalog, 1, retention)

        assert not any(catalog.state.tables[kind].objects for kind in (IMAGE_BLOBS, IMAGE_MANIFESTS, IMAGE_TAGS))


def test_nothing_is_collected_while_a_possible_root_is_unreadable() -> None:
    catalog = Catalog()
    catalog.push_image(WEB, b"layer")
    catalog.submit(Transaction((), (Put("services/shop.web", b"\x80"),)))

    assert collect(catalog) == Garbage()


class Race:
    """Clients and collectors that act on one catalog, each deciding on a state that may be stale when it commits."""

    def __init__(self, rng: Random) -> None:
        self.catalog, self.rng = Catalog(), rng
        self.tags: dict[tuple[str, str], ImageManifest] = {}
        self.deployed: dict[str, ImageManifest] = {}

    def commit(self, build: Callable[[], Transaction]) -> Actor:
        while True:
            transaction = build()
            yield
            if self.catalog.submit(transaction):
                return

    def push(self) -> Actor:
        """Push an index or an image as clients do, skipping what the repository has. It must never be refused."""
        catalog, state, repository = self.catalog, self.catalog.state, self.rng.choice([WEB, BANK])
        layers = self.rng.sample([b"a", b"b", b"c"], self.rng.randint(1, 2))
        documents = [a_manifest(layer) for layer in layers]
        documents += [an_index(*documents)] if len(layers) > 1 else []
        for content in (CONFIG, *layers, *documents):
            is_last = content is documents[-1]
            yield from self.commit(partial(catalog.build_upload, repository, content))  # or its renewal by HEAD
            if content in documents and (
                is_last or not queries.find_manifest(state, repository, compute_digest(content))
            ):
                manifest, tags = parse_manifest(repository, content, "", catalog.now), [self.rng.choice("12")] * is_last
                yield from self.commit(partial(changes.build_manifest_record, state, manifest, tags))
                self.tags |= {(repository, tag): manifest for tag in tags}

    def change(self) -> Actor:
        """Deploy or copy some image, or remove a tag or a service. An image that is gone meanwhile is refused."""
        catalog, state, name = self.catalog, self.catalog.state, self.rng.choice("12")
        manifests = [stored.value for stored in state.tables[IMAGE_MANIFESTS].objects.values()]
        if not manifests:
            return
        manifest, action = self.rng.choice(manifests), self.rng.choice(["deploy", "copy", "untag", "untag", "stop"])
        with suppress(CatalogError):
            if action == "deploy":
                yield from self.commit(lambda: catalog.build_deploy(manifest, f"web{name}"))
                self.deployed[name] = manifest
            elif action == "copy":
                yield from self.commit(lambda: changes.build_tag(state, manifest, BANK, name, catalog.now))
                self.tags[BANK, name] = manifest.model_copy(update={"repository": BANK})
            elif action == "untag":
                yield from self.commit(lambda: changes.build_tag_removal(state, manifest.repository, name))
                del self.tags[manifest.repository, name]
            else:
                catalog.submit(Transaction((), (Delete(f"services/shop.web{name}"),)))
                self.deployed.pop(name, None)

    def collect(self) -> Actor:
        for transaction in find_garbage(self.catalog.state, self.catalog.now, Retention()).transactions:
            yield
            if not self.catalog.submit(transaction):
                return

    def check(self) -> None:
        state = self.catalog.state
        recorded = [stored.value for stored in state.tables[IMAGE_MANIFESTS].objects.values()]
        assert all(is_complete(self.catalog, image) for image in (*recorded, *self.tags.values()))
        assert all(is_complete(self.catalog, image) for image in self.deployed.values())
        bound = {
            (tag.value.repository, tag.value.tag): tag.value.digest for tag in state.tables[IMAGE_TAGS].objects.values()
        }
        assert bound == {name: manifest.digest for name, manifest in self.tags.items()}


def run_race(seed: int) -> None:
    """Check every step of a random interleaving, and that a final collection leaves no garbage."""
    race = Race(rng := Random(seed))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(garbage, "BATCH_OPERATIONS_MAX", rng.choice([1, 2, 500]))
        for _ in range(12):
            actors = [start() for start in rng.choices([race.push, race.change, race.collect], [2, 3, 2], k=3)]
            while actors:
                actor = rng.choice(actors)
                for _ in range(rng.choice([1, 1, 8])):
                    if next(actor, True):
                        actors.remove(actor)
                        break
                race.check()
            race.catalog.now += rng.choice([1.0, MONTH_S])

    collect(race.catalog)

    kept = {
        digest
        for image in (*race.tags.values(), *race.deployed.values())
        for digest in queries.closure_of(race.catalog.state, image)
    }
    assert race.catalog.state.image_blobs.keys() == kept


@settings(max_examples=scaled(150), deadline=None)
@given(st.integers())
def test_collection_interleaved_with_pushes_and_deploys_loses_nothing(seed: int) -> None:
    run_race(seed)


def test_race_detects_a_collection_that_ignores_new_roots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "roots_unchanged", lambda _state: RevisionPrecondition("absent", 0))

    with pytest.raises(AssertionError):
        for seed in range(200):
            run_race(seed)


def test_signature_tag_goes_with_its_image_but_stays_in_a_repository_of_signatures() -> None:
    """project-zot/zot#906."""
    catalog = Catalog()
    tag = catalog.push_image(WEB, b"old", "1").digest.replace(":", "-") + ".sig"
    beside, apart = catalog.push_image(WEB, b"signature", tag), catalog.push_image(BANK, b"signature", tag)
    collect(catalog)
    assert is_complete(catalog, beside)

    catalog.push_image(WEB, b"new", "1")
    collect(catalog)

    assert [*catalog.state.image_tags[WEB]] == ["1"] and not is_complete(catalog, beside)
    assert is_complete(catalog, apart)
