"""Decides what a deploy does with the relative paths that it mounts, and stores their bundles (`model.bundles`).

A path that services only read is mounted like a config. A path that they write to becomes a volume, and its bundle is
the volume's *seed*: the files that the project puts into it. Each version of a bundle is stored as a value of a config.

A request first only describes its bundles. If it passes admission but the cluster lacks some, nothing is committed,
and the client is asked to upload them. So a refused or unchanged deploy sends no files.
"""

import secrets
from collections.abc import Iterator
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import SentPathView
from swarmlet.cluster.pki.envelope import KEY_BYTES, SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.adopted_paths import select_sent_paths
from swarmlet.features.deployments.plan.removed_files import (
    EarlierListings,
    RemovedFiles,
    find_removed_files,
    read_fingerprint,
    read_index,
)
from swarmlet.features.images.catalog.health import is_bundle_lost
from swarmlet.features.images.catalog.queries import digests_of, require_manifest
from swarmlet.features.secrets.changes import ID_BYTES, SecretWrites
from swarmlet.model.bundles import Bundle, BundleIndex, PathKind, bundle_repository
from swarmlet.model.ids import StackName
from swarmlet.model.images import ImageManifest
from swarmlet.model.objects import SERVICES
from swarmlet.model.secrets import Secret, SecretKind, SecretValue
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.seeds import find_desired_seed, list_bundle_versions

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import RelativePath

NOT_UPLOADED = "not-uploaded"
"""Stands for a value's id in a transaction that is only checked or planned."""
FILES_NAMED_MAX = 10


class BundleWrites:
    """The relative paths of one attempt to deploy a stack. The constructor raises `AdmissionError`."""

    def __init__(
        self, state: ClusterState, vault: Vault, writes: SecretWrites, parsed: "ParsedStack", earlier: EarlierListings
    ) -> None:
        """`earlier` comes from `load_earlier_listings`."""
        self._earlier = earlier
        self._state = state
        self._vault = vault
        self._writes = writes
        self._stack = parsed.name
        self.missing: dict[str, str] = {}
        """The salts of the bundles that the client must upload, by `BundleRequest.key`."""
        self.sent: list[SentPathView] = []
        self.warnings: list[WarningText] = []
        self.uploads: list[ImageManifest] = []
        self._removed: dict[str, RemovedFiles] = {}
        """What each new version of a directory removes, by the name of its bundle."""
        self._writers = _index_seed_writers(parsed)
        self.paths = select_sent_paths(state, vault, parsed)
        """The relative paths as they are sent, by the name of their bundle."""

        # All paths are checked before any is stored, so that the user sees every refusal at once.
        refusals: list[AdmissionRefusal] = []
        for name, path in self.paths.items():
            refusals += self._check(name, path)
        if refusals:
            raise AdmissionError(*refusals)
        self._values = {name: self._choose_value(name, path) for name, path in self.paths.items()}
        """The id of the version that the services get, by the name of the bundle."""

    def add_references(self, spec: StackSpec) -> StackSpec:
        """Return the spec with the ids of its bundles."""
        services = {name: self._add_references(service) for name, service in spec.services.items()}
        return spec.model_copy(update={"services": services})

    def _add_references(self, spec: ServiceSpec) -> ServiceSpec:
        mounts = []
        for mount in spec.template.mounts:
            version_id = self._values.get(mount.seed, "")
            mounts.append(mount.model_copy(update={"seed_value": version_id}))

        files = []
        for file in spec.template.files:
            if file.source in self._values:
                files.append(file.with_secret_reference(file.source, self._values[file.source]))
            else:
                files.append(file)  # an ordinary secret or config
        return spec.with_mounts(mounts).with_files(files)

    def _check(self, name: str, path: "RelativePath") -> Iterator[AdmissionRefusal]:
        """Refuse a path that cannot be sent, or that would change its kind because of what this checkout has there."""
        relative = path.request.path
        problem = ""
        # A change of kind hides the files that the services use now. That earns a warning if the Compose file asks for
        # it with `:ro` or `:rw`, and can be refused if it was only guessed from the path's content.
        if not path.request.is_seed and self._has_volume(path):
            # A volume becomes a read-only mount.
            kept = f"the volume {path.volume}, which has the services' files"
            if path.is_guessed:
                problem = (
                    f"{relative} would no longer be {kept}: write ':rw' to keep it, or ':ro' to send the directory"
                )
            else:
                self.warnings.append(
                    WarningKind.PATH_BECOMES_READ_ONLY.describe(
                        f"{relative} is sent read-only, in place of {kept} until you remove it"
                    )
                )
        elif path.request.is_seed and self._is_mounted_read_only(name):
            # A read-only mount becomes a volume.
            if path.is_guessed and path.kind is not PathKind.DIRECTORY:
                problem = f"{relative} is {path.kind.replace('-', ' ')} here, but its files are mounted now: restore "
                problem += "them, or write ':rw' to replace them with an empty volume"
            else:
                self.warnings.append(
                    WarningKind.PATH_BECOMES_VOLUME.describe(
                        f"{relative} was read-only and becomes the volume {path.volume}, on one node"
                    )
                )
        elif path.kind is PathKind.MISSING and self._has_read_only_files(name):
            problem = f"{relative} is missing here, but its files are mounted now: restore them, or create it empty"
        if path.bundle.problem and not path.request.is_committed_only:
            problem = self._describe_unsendable(path)
        if problem:
            service = f"{SERVICES}{self._stack}.{path.service}"
            yield AdmissionRefusal("relative-path", service, problem, key=f"volumes.{path.target}")

    def _describe_unsendable(self, path: "RelativePath") -> str:
        """Return why an unsendable path stops the deploy."""
        cause = f"{path.request.path} {path.bundle.problem}, so a deploy cannot send it"
        if not self._has_volume(path):
            return f"{cause}: first run '{path.format_import_command(self._stack)}'"
        return f"{cause}: correct that, or move it away to keep the files that the volume {path.volume} has"

    def _choose_value(self, name: str, path: "RelativePath") -> str:
        """Return the id of the version that the services get, and record what is sent."""
        bundle = path.bundle
        secret = Secret(kind=SecretKind.CONFIG, name=name)
        previous = find_desired_seed(self._state, name)
        updates_volume = path.request.is_seed and self._has_volume(path)

        # A checkout without the files has not deleted them, so the volume keeps the version that it has. One that is
        # not provisioned may have a part of that version, and must get the rest.
        keeps_version = path.request.is_seed and path.volume in self._state.volumes
        lacks_files = keeps_version and not bundle.file_count and self._count_files(previous) > 0
        # Without a fingerprint, the path is missing or cannot be sent. An id of "" gives the services no version.
        if not bundle.fingerprint or lacks_files:
            version_id = self._writes.select(secret, previous.id) if previous and keeps_version else ""
            self._record_sent(name, path, is_changed=False)
            return version_id

        # A volume that already exists does not take the bundle's database files.
        needs_database = bool(bundle.database) and not updates_volume
        version_id = self._store(secret, path, previous, needs_database=needs_database)
        is_new_version = previous is None or previous.id != version_id
        self._record_sent(name, path, is_changed=is_new_version or not self._is_mounted(path, name))
        return version_id

    def _record_sent(self, name: str, path: "RelativePath", *, is_changed: bool) -> None:
        """Add a path to `sent`, which the reply to the deploy lists."""
        service, target = self._writers.get(name, (path.service, path.target))
        removed = self._removed.get(name, RemovedFiles())
        is_adopted = path.request.is_committed_only
        kept_paths = () if is_adopted else removed.kept  # these are the services' files, which it is not meant to have
        view = SentPathView.from_sources(
            path.bundle,
            kind=path.kind,
            is_changed=is_changed,
            path=path.request.path,
            volume=path.volume if path.request.is_seed else "",
            service=f"{self._stack}.{service}",
            target=target,
            deleted_count=len(removed.deleted),
            deleted=list(removed.deleted[:FILES_NAMED_MAX]),
            untracked_count=len(removed.untracked),
            untracked=list(removed.untracked[:FILES_NAMED_MAX]),
            kept_count=len(kept_paths),
            kept=list(kept_paths[:FILES_NAMED_MAX]),
            overwritten_count=len(removed.overwritten),
            overwritten=list(removed.overwritten[:FILES_NAMED_MAX]),
            is_adopted=is_adopted,
        )
        self.sent.append(view)

    def _store(
        self, secret: Secret, path: "RelativePath", previous: SecretValue | None, *, needs_database: bool
    ) -> str:
        """Return the id of the version with a path's content: a stored one, a new one, or `NOT_UPLOADED`."""
        bundle = path.bundle
        versions = self._load_versions(secret.name)

        # Look for a stored version with the same content.
        reusable_ids = list(versions)
        if path.request.is_seed:
            # A volume has one version for all services. Any other is a new release, even for a service that had it.
            reusable_ids = [id_ for id_ in versions if previous and id_ == previous.id]
        matching_id = next((id_ for id_ in reusable_ids if bundle.is_stored_as(read_fingerprint(versions[id_]))), "")
        # The fingerprint does not cover databases, so a stored version may have an older one.
        if matching_id and not needs_database:
            stored_bundle = read_index(versions[matching_id]).reference
            if not is_bundle_lost(self._state, stored_bundle):
                return self._writes.select(secret, matching_id)

        if path.request.is_seed:
            removed = find_removed_files(self._state, self._vault, self._earlier, self._stack, secret.name, path)
            self._removed[secret.name] = removed

        # Ask for the content if the client has not uploaded it. With an earlier salt, unchanged chunks are not resent.
        if bundle.index is None:
            salts = (read_index(envelope).salt for envelope in versions.values())
            self.missing[path.request.key] = next(salts, secrets.token_hex(KEY_BYTES))
            return matching_id or NOT_UPLOADED
        version_id = matching_id or secrets.token_hex(ID_BYTES)
        self._writes.write_version(secret, version_id, self._encrypt_index(bundle, bundle.index))
        return self._writes.select(secret, version_id)

    def _encrypt_index(self, bundle: Bundle, index: BundleIndex) -> SecretEnvelope:
        """Return the value to store for an uploaded bundle, and add its manifest to `uploads`."""
        manifest = require_manifest(self._state, bundle_repository(self._stack), index.manifest)
        chunk_digests = {chunk.digest for chunk in (*index.listing, *index.contents)}
        if not chunk_digests.issubset(digests_of(manifest)):
            message = f"the manifest {index.manifest} lacks a chunk of its bundle: use 'swarmlet deploy'"
            raise AdmissionError(AdmissionRefusal("relative-path", manifest.key, message))
        self.uploads.append(manifest)

        declared = {"repository": manifest.repository, "disk_bytes": bundle.disk_bytes, "file_count": bundle.file_count}
        index_json = index.model_copy(update=declared).model_dump_json()
        envelope = SecretEnvelope.encrypt(index_json.encode())
        # The fingerprint is stored behind the key, where `read_fingerprint` expects it.
        fingerprint = bytes.fromhex(bundle.fingerprint or "")
        return SecretEnvelope(envelope.text, envelope.value_key[:KEY_BYTES] + fingerprint)

    def _load_versions(self, name: str) -> dict[str, SecretEnvelope]:
        """Return the stored versions of a bundle by id, except those whose data key is missing."""
        envelopes = {}
        for version in list_bundle_versions(self._state, name).values():
            if not self._vault.is_data_key_missing(self._state, version.value_key):
                envelopes[version.id] = self._vault.load_envelope(self._state, version)
        return envelopes

    def _has_volume(self, path: "RelativePath") -> bool:
        stored = self._state.volumes.get(path.volume)
        return stored is not None and stored.value.is_provisioned

    def _is_mounted(self, path: "RelativePath", name: str) -> bool:
        """Return whether the services already have a path's current version, or will get it without this deploy."""
        return self._has_volume(path) if path.request.is_seed else self._is_mounted_read_only(name)

    def _is_mounted_read_only(self, name: str) -> bool:
        for stored in self._state.services.values():
            if any(file.source == name for file in stored.value.spec.template.files):
                return True
        return False

    def _has_read_only_files(self, name: str) -> bool:
        """Return whether a service mounts a version of a bundle that has files, read-only."""
        versions = list_bundle_versions(self._state, name)
        for stored in self._state.services.values():
            for file in stored.value.spec.template.files:
                if file.source == name and self._count_files(versions.get(file.value)):
                    return True
        return False

    def _count_files(self, value: SecretValue | None) -> int:
        return value.bundle.file_count if value and value.bundle else 0


def list_mounted_fingerprints(state: ClusterState, vault: Vault, stack: StackName) -> frozenset[str]:
    """Return the `ComposeInputs.mounted_fingerprints` of a stack."""
    fingerprints = set()
    for stored in services_of_stack(state, stack).values():
        for file in stored.value.spec.template.files:
            version = list_bundle_versions(state, file.source).get(file.value)
            if version and version.bundle and not vault.is_data_key_missing(state, version.value_key):
                fingerprints.add(read_fingerprint(vault.load_envelope(state, version)))
    return frozenset(fingerprints)


def _index_seed_writers(parsed: "ParsedStack") -> dict[str, tuple[str, str]]:
    """Return the service and the target of the last writable mount of each seed, by the name of its bundle."""
    writers = {}
    for service_name, spec in parsed.services.items():
        for mount in spec.template.mounts:
            if mount.seed and not mount.read_only:
                writers[mount.seed] = (service_name, mount.target)
    return writers
