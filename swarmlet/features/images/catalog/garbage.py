"""Mark-and-sweep garbage collection of the image registry's records. Nodes delete a file once its record is gone.

The roots are the tags of pushed repositories, the images in use, and everything recent. Marking follows indexes and
referrers. Pushes and deploys continue meanwhile: see the invariants in `model.images`.

An image no longer counts as recent once it is *superseded*: a service that runs images of its repository has had
a whole history of revisions since. So frequent deploys do not store a day's worth of images.
"""

from collections.abc import Iterator
from graphlib import TopologicalSorter

from msgspec import Struct

from swarmlet.features.images.catalog.changes import roots_unchanged
from swarmlet.features.images.catalog.queries import (
    ManifestKey,
    digests_of,
    find_manifest,
    images_in_use,
    walk_manifests,
)
from swarmlet.model import objects
from swarmlet.model.deployments import DEPLOYMENTS, SAVED_DATA
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import (
    IMAGE_BLOBS,
    IMAGE_MANIFESTS,
    IMAGE_PINS,
    IMAGE_TAGS,
    ImageBlob,
    ImageManifest,
    ImageTag,
    is_pushed,
)
from swarmlet.model.revisions import HISTORY
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Operation, RevisionPrecondition, Transaction, put
from swarmlet.workloads.controllers.services.revision_history import HISTORY_MAX

HOUR_S = 3600.0
BATCH_OPERATIONS_MAX = 500
_KINDS_READ_BY_MARKING = (
    IMAGE_BLOBS,
    IMAGE_MANIFESTS,
    IMAGE_TAGS,
    HISTORY,
    DEPLOYMENTS,
    SAVED_DATA,
    SECRET_VALUES,
    objects.SERVICES,
    objects.TASKS,
    objects.TEMPLATES,
)
"""The key prefixes of the records that can keep an image alive."""


_SweepStep = tuple[Operation, tuple[RevisionPrecondition, ...]]
"""An operation with its preconditions."""


class Retention(Struct, frozen=True):
    """How long unreferenced content is kept."""

    upload_s: float = 24 * HOUR_S
    """For uploaded blobs and untagged manifests, which a push or deploy in progress may be about to use."""
    cache_s: float = 7 * 24 * HOUR_S
    """For images of upstream repositories, counted from when they were last fetched or resolved."""


SHORT_RETENTION = Retention(upload_s=HOUR_S, cache_s=HOUR_S)
"""The retention under disk pressure. It still protects pushes and deploys in progress."""


class Garbage(Struct, frozen=True):
    """The unreachable records, and the transactions that delete them."""

    tags: tuple[ImageTag, ...] = ()
    manifests: tuple[ImageManifest, ...] = ()
    blobs: tuple[ImageBlob, ...] = ()
    transactions: tuple[Transaction, ...] = ()
    """To be submitted in order, until one fails. The catalog is consistent after each of them."""

    @property
    def size_bytes(self) -> int:
        """The size of one copy of the blobs."""
        return sum(blob.size_bytes for blob in self.blobs)


def find_garbage(state: ClusterState, now: float, retention: Retention) -> Garbage:
    """Return the records that a collection would delete, or none if a record that may be a root is unreadable."""
    if any(key.startswith(_KINDS_READ_BY_MARKING) for key in state.unreadable):
        return Garbage()

    # Mark everything that the roots reach.
    live_manifests: set[ManifestKey] = set()
    live_digests: set[str] = set()
    superseded_before = _find_superseded_times(state)
    for manifest in walk_manifests(state, _find_roots(state, now, retention, superseded_before), with_referrers=True):
        live_manifests.add((manifest.repository, manifest.digest))
        live_digests.update(digests_of(manifest))

    # Sweep tags, then manifests, then blobs, so that no remaining record refers to a deleted one.
    all_tags = (stored.value for stored in state.tables[IMAGE_TAGS].objects.values())
    tags = tuple(tag for tag in all_tags if (tag.repository, tag.digest) not in live_manifests)
    manifests = _sort_unmarked(state, live_manifests)
    steps: list[_SweepStep] = [(Delete(record.key), ()) for record in (*tags, *manifests)]
    # A stack's pin does not keep its image, and goes with it.
    for pin in state.tables[IMAGE_PINS].objects.values():
        if (pin.value.repository, pin.value.digest) not in live_manifests:
            steps.append((Delete(pin.key), (pin.unchanged_precondition,)))
    # The uploads for a superseded image end with it. A later upload of the same blob belongs to another push.
    finished_uploads: set[tuple[str, str]] = set()
    for manifest in manifests:
        finished_uploads.update((manifest.repository, digest) for digest in digests_of(manifest))
    blobs = []
    for digest, stored in state.image_blobs.items():
        blob = stored.value
        # A recent upload keeps a blob alive. Expired uploads are removed from a surviving blob's record.
        recent_uploads = {}
        for repository, uploaded_at in blob.uploads.items():
            is_finished = (repository, digest) in finished_uploads
            is_superseded = is_finished and uploaded_at < superseded_before.get(repository, 0.0)
            if now - uploaded_at < _upload_retention_s(repository, retention) and not is_superseded:
                recent_uploads[repository] = uploaded_at
        if not recent_uploads and digest not in live_digests:
            blobs.append(blob)
            steps.append((Delete(blob.key), (stored.unchanged_precondition,)))
        elif recent_uploads != blob.uploads:
            steps.append(
                (put(blob.key, blob.model_copy(update={"uploads": recent_uploads})), (stored.unchanged_precondition,))
            )
    return Garbage(tags, manifests, tuple(blobs), _build_batches(state, steps))


def _build_batches(state: ClusterState, steps: list[_SweepStep]) -> tuple[Transaction, ...]:
    """Split a sweep into transactions, each of which fails if any content has become reachable since."""
    transactions = []
    for start in range(0, len(steps), BATCH_OPERATIONS_MAX):
        operations = []
        preconditions = [roots_unchanged(state)]
        for operation, step_preconditions in steps[start : start + BATCH_OPERATIONS_MAX]:
            operations.append(operation)
            preconditions += step_preconditions
        transactions.append(Transaction(tuple(preconditions), tuple(operations), reason="unused images collected"))
    return tuple(transactions)


def _upload_retention_s(repository: str, retention: Retention) -> float:
    """Return how long an upload to a repository keeps its blob alive."""
    return retention.upload_s if is_pushed(repository) else min(retention.upload_s, retention.cache_s)


def _find_superseded_times(state: ClusterState) -> dict[str, float]:
    """Return for pushed repositories the time before which their images are superseded."""
    times: dict[str, float] = {}
    for history in state.history.values():
        if len(history) < HISTORY_MAX:
            continue
        oldest = min((entry.value for entry in history.values()), key=lambda revision: revision.number)
        image = ImageReference.parse(oldest.spec.template.image)
        if image is not None and is_pushed(image.repository):
            times[image.repository] = max(oldest.started_at, times.get(image.repository, 0.0))
    return times


def _find_roots(
    state: ClusterState, now: float, retention: Retention, superseded_before: dict[str, float]
) -> Iterator[ImageManifest]:
    """Yield the manifests that marking starts from: those that are in use, tagged or recent."""
    for repository, digest in images_in_use(state):
        yield state.image_manifests[repository][digest].value
    for repository, manifests in state.image_manifests.items():
        is_pushed_repository = is_pushed(repository)
        # The tags of pushed and loaded images never expire. The tags of cached upstream images do.
        for name, tag in state.image_tags.get(repository, {}).items():
            # cosign tags the signature of `sha256:HEX` as `sha256-HEX.sig`. Such a tag is no root, because the
            # signature lives as long as the signed image.
            if name.endswith(".sig") and name.removesuffix(".sig").replace("-", ":") in manifests:
                continue
            is_kept = is_pushed_repository or tag.value.is_loaded or now - tag.value.updated_at < retention.cache_s
            if is_kept and (tagged_manifest := find_manifest(state, repository, name)):
                yield tagged_manifest

        for digest, stored in manifests.items():
            # A manifest is also recent if its blob was uploaded recently. A client that finds a manifest in the
            # registry does not push it again, but its check renews the blob's upload time.
            content = state.image_blobs.get(digest)
            uploaded_at = content.value.uploads.get(repository, 0.0) if content else 0.0
            touched_at = max(stored.value.created_at, uploaded_at)
            retention_s = retention.upload_s if is_pushed_repository else retention.cache_s
            if now - touched_at < retention_s and touched_at >= superseded_before.get(repository, 0.0):
                yield stored.value


def _sort_unmarked(state: ClusterState, live: set[ManifestKey]) -> tuple[ImageManifest, ...]:
    """Return the unmarked manifests in deletion order: each index before its children, and referrers last."""
    records = (stored.value for stored in state.tables[IMAGE_MANIFESTS].objects.values())
    dead: dict[ManifestKey, ImageManifest] = {}
    # A referrer, such as a signature, is a manifest that has a `subject`.
    for manifest in sorted(records, key=lambda manifest: bool(manifest.subject)):
        key = (manifest.repository, manifest.digest)
        if key not in live:
            dead[key] = manifest

    sorter = TopologicalSorter[ManifestKey](dict.fromkeys(dead, ()))
    for key, manifest in dead.items():
        for child in manifest.children:
            sorter.add((manifest.repository, child.digest), key)  # the child comes after its index
    return tuple(dead[key] for key in sorter.static_order() if key in dead)
