"""Decides what a deploy does with the relative paths that it mounts, and stores their bundles (`model.bundles`).

A request first only describes its bundles. If it passes admission but the cluster lacks some, nothing is committed,
and the client is asked to upload them. So a refused or unchanged deploy sends no files.
"""

import secrets
from collections.abc import Iterator
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import SentPathView
from swarmlet.cluster.pki.envelope import KEY_BYTES, SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.images.catalog.health import is_bundle_lost
from swarmlet.features.images.catalog.queries import digests_of, require_manifest
from swarmlet.features.secrets.changes import ID_BYTES, SecretWrites
from swarmlet.features.stacks.deploy.removed_files import (
    EarlierListings,
    RemovedFiles,
    find_removed_files,
    read_fingerprint,
    read_index,
)
from swarmlet.model.bundles import Bundle, BundleIndex, PathKind, bundle_repository
from swarmlet.model.images import ImageManifest
from swarmlet.model.objects import SERVICES
from swarmlet.model.secrets import Secret, SecretKind, SecretValue
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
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
        self._state, self._vault, self._writes, self._stack = state, vault, writes, parsed.name
        self.missing: dict[str, str] = {}
        """The salts of the bundles that the client must upload, by `BundleRequest.key`."""
        self.sent: list[SentPathView] = []
        self.warnings: list[str] = []
        self.uploads: list[ImageManifest] = []
        self._removed: dict[str, RemovedFiles] = {}
        """What each new version of a directory removes, by the name of its bundle."""
        paths = parsed.relative_paths
        self._writers = {
            mount.seed: (name, mount.target)
            for name, spec in parsed.services.items()
            for mount in spec.template.mounts
            if mount.seed and not mount.read_only
        }
        if refusals := [refusal for name, path in paths.items() for refusal in self._check(name, path)]:
            raise AdmissionError(*refusals)
        self._values = {name: self._choose_value(name, path) for name, path in paths.items()}

    def add_saved(self, name: str, envelope: SecretEnvelope) -> None:
        """Store a bundle from a backup of the cluster state, whose chunks have been restored."""
        self._values[name] = self._writes.set(Secret(kind=SecretKind.CONFIG, name=name), envelope)

    def add_references(self, spec: StackSpec) -> StackSpec:
        """Return the spec with the ids of its bundles."""
        services = {name: self._add_references(service) for name, service in spec.services.items()}
        return spec.model_copy(update={"services": services})

    def _add_references(self, spec: ServiceSpec) -> ServiceSpec:
        values, template = self._values, spec.template
        return spec.with_mounts(
            mount.model_copy(update={"seed_value": values.get(mount.seed, "")}) for mount in template.mounts
        ).with_files(
            file.with_secret_reference(file.source, values[file.source]) if file.source in values else file
            for file in template.files
        )

    def _check(self, name: str, path: "RelativePath") -> Iterator[AdmissionRefusal]:
        """Refuse a path that cannot be sent, or that would change its kind because of what this checkout has there."""
        relative, has_volume = path.request.path, self._has_volume(path)
        problem = ""
        if not path.request.is_seed and has_volume:
            kept = f"the volume {path.volume}, which has the services' files"
            if path.is_guessed:
                problem = (
                    f"{relative} would no longer be {kept}: write ':rw' to keep it, or ':ro' to send the directory"
                )
            else:
                self.warnings.append(f"{relative} is sent read-only, in place of {kept} until you remove it")
        elif path.request.is_seed and self._is_mounted_read_only(name):
            if path.is_guessed and path.kind is not PathKind.DIRECTORY:
                problem = f"{relative} is {path.kind.replace('-', ' ')} here, but its files are mounted now: restore "
                problem += "them, or write ':rw' to replace them with an empty volume"
            else:
                self.warnings.append(f"{relative} was read-only and becomes the volume {path.volume}, on one node")
        if path.bundle.problem:
            problem = self._check_unsendable(name, path) or problem
        if problem:
            service = f"{SERVICES}{self._stack}.{path.service}"
            yield AdmissionRefusal("relative-path", service, problem, key=f"volumes.{path.target}")

    def _check_unsendable(self, name: str, path: "RelativePath") -> str:
        cause = f"{path.request.path} {path.bundle.problem}, so a deploy cannot send it"
        if not self._has_volume(path):
            return f"{cause}: first run '{path.format_import_command(self._stack)}'"
        if self._count_files(find_desired_seed(self._state, name)):
            return f"{cause}: correct that, or move it away to keep the files that the volume {path.volume} has"
        self.warnings.append(f"{cause}, and changes in it do NOT reach the volume {path.volume}")
        return ""

    def _choose_value(self, name: str, path: "RelativePath") -> str:
        """Return the id of the version that the services get, and record what is sent."""
        bundle, secret = path.bundle, Secret(kind=SecretKind.CONFIG, name=name)
        before = find_desired_seed(self._state, name)
        is_update = path.request.is_seed and self._has_volume(path)
        # A checkout without the files has not deleted them.
        is_skipped = not bundle.fingerprint or (is_update and not bundle.file_count and self._count_files(before) > 0)
        if is_skipped:
            value = self._writes.select(secret, before.id) if before and is_update else ""
        else:
            value = self._store(secret, path, before, needs_database=bool(bundle.database) and not is_update)
        is_changed = not is_skipped and (before is None or before.id != value or not self._is_mounted(path, name))
        service, target = self._writers.get(name, (path.service, path.target))
        removed = self._removed.get(name, RemovedFiles())
        view = SentPathView.from_sources(
            bundle,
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
            kept_count=len(removed.kept),
            kept=list(removed.kept[:FILES_NAMED_MAX]),
        )
        self.sent.append(view)
        return value

    def _store(self, secret: Secret, path: "RelativePath", before: SecretValue | None, *, needs_database: bool) -> str:
        bundle, stored = path.bundle, self._load_versions(secret.name)
        # A volume has one version for all services. Any other is a new release, even for a service that had it before.
        reusable = [id_ for id_ in stored if not path.request.is_seed or (before and id_ == before.id)]
        same = next((id_ for id_ in reusable if read_fingerprint(stored[id_]) == bundle.fingerprint), "")
        # The fingerprint does not cover databases, so a stored version may have an older one.
        if same and not needs_database and not is_bundle_lost(self._state, read_index(stored[same]).reference):
            return self._writes.select(secret, same)
        if path.request.is_seed:
            removed = find_removed_files(self._state, self._vault, self._earlier, self._stack, secret.name, path)
            self._removed[secret.name] = removed
        if bundle.index is None:
            salts = (read_index(envelope).salt for envelope in stored.values())
            self.missing[path.request.key] = next(salts, secrets.token_hex(KEY_BYTES))
            return same or NOT_UPLOADED
        id_ = same or secrets.token_hex(ID_BYTES)
        self._writes.write_version(secret, id_, self._encrypt_index(bundle, bundle.index))
        return self._writes.select(secret, id_)

    def _encrypt_index(self, bundle: Bundle, index: BundleIndex) -> SecretEnvelope:
        manifest = require_manifest(self._state, bundle_repository(self._stack), index.manifest)
        if not {chunk.digest for chunk in (*index.listing, *index.contents)} <= digests_of(manifest).keys():
            message = f"the manifest {index.manifest} lacks a chunk of its bundle: use 'swarmlet deploy'"
            raise AdmissionError(AdmissionRefusal("relative-path", manifest.key, message))
        self.uploads.append(manifest)
        declared = {"repository": manifest.repository, "disk_bytes": bundle.disk_bytes, "file_count": bundle.file_count}
        envelope = SecretEnvelope.encrypt(index.model_copy(update=declared).model_dump_json().encode())
        return SecretEnvelope(envelope.text, envelope.value_key[:KEY_BYTES] + bytes.fromhex(bundle.fingerprint or ""))

    def _load_versions(self, name: str) -> dict[str, SecretEnvelope]:
        state, vault = self._state, self._vault
        values = list_bundle_versions(state, name).values()
        return {
            value.id: vault.load_envelope(state, value)
            for value in values
            if not vault.is_data_key_missing(state, value.value_key)
        }

    def _has_volume(self, path: "RelativePath") -> bool:
        stored = self._state.volumes.get(path.volume)
        return stored is not None and stored.value.is_provisioned

    def _is_mounted(self, path: "RelativePath", name: str) -> bool:
        """Return whether the services already have a path's current version, or will get it without this deploy."""
        return self._has_volume(path) if path.request.is_seed else self._is_mounted_read_only(name)

    def _is_mounted_read_only(self, name: str) -> bool:
        specs = (stored.value.spec for stored in self._state.services.values())
        return any(file.source == name for spec in specs for file in spec.template.files)

    def _count_files(self, value: SecretValue | None) -> int:
        return value.bundle.file_count if value and value.bundle else 0
