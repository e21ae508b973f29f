"""Turn another stack's healthy deployment into a request to deploy, with the stack's own environment.

- The stack gets the images, the mounted directories, the configs from files, and the Compose files that both use.
- It keeps its variables, env files, secrets and profiles, and the Compose files that only it uses.

No variable, env file or secret passes from one stack to the other. The result is an ordinary request, so a promotion
has the same risks, rehearsal and rollback as any deploy, and stays the same release however long it waits.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from swarmlet.api.schema.stacks import ComposeFileText, DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.edits import Origin, load_mounted_values
from swarmlet.features.deployments.plan.promoted_variables import PromotedVariables
from swarmlet.features.deployments.plan.removed_files import read_fingerprint, read_index
from swarmlet.features.images.catalog.changes import build_copy, build_tag
from swarmlet.features.images.catalog.queries import require_manifest
from swarmlet.model.bundles import BundleIndex, bundle_repository
from swarmlet.model.deployments import Deployment, DeploymentKind, find_undone
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, NO_BUILD_DIGEST, is_pushed
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.secrets import SECRET_VALUES, SecretKind, secret_id
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.encryption.sources import StackSource, decrypt_source, load_current_source
from swarmlet.workloads.encryption.variables import decrypt_variables, list_ever_waived_names, list_variable_names

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

RULE = "promotion"


class _Value(NamedTuple):
    """The value of a secret or config, which counts only while the files declare it with the same origin."""

    origin: Origin
    envelope: SecretEnvelope


def choose_promoted(state: ClusterState, stack: StackName, number: int | None) -> Deployment:
    """Return a stack's last healthy deployment, or the healthy one with a number. Raises `AdmissionError`."""
    require_stack(state, stack)
    activated = state.list_activated_deployments(stack)
    undone = find_undone(activated)
    healthy = [deployment for deployment in activated if state.has_proven_health(deployment)]
    candidates = [deployment for deployment in healthy if deployment.number not in undone]
    if number is not None:
        candidates = [deployment for deployment in candidates if deployment.number == number]
    if not candidates:
        wanted = "deployment" if number is None else f"deployment {number}"
        raise refuse(stack, f"{stack} has no healthy {wanted} to promote. See 'swarmlet history {stack}'")

    promoted = candidates[-1]
    name = f"Deployment {promoted.number} of {stack}"
    if promoted.regression is not None:
        raise refuse(stack, f"{name} has regressed since it became healthy. Roll it back or deploy a fix there first")
    if promoted.kind is DeploymentKind.SERVICE_ROLLBACK:
        raise refuse(stack, f"{name} has rolled back one service, so no files describe it. Deploy {stack} again first")
    if not promoted.source:
        raise refuse(stack, f"The files of deployment {promoted.number} are not stored. Deploy {stack} again first")
    return promoted


class Promotion:
    """One deployment on its way to another stack. The constructor raises `SecretUndecryptable`."""

    def __init__(self, state: ClusterState, vault: Vault, promoted: Deployment, stack: StackName) -> None:
        self._state = state
        self._vault = vault
        self.promoted = promoted
        self._stack = stack
        self._theirs = decrypt_source(state, vault, promoted.stack, promoted.source)
        self._own = load_current_source(state, vault, stack)
        if stack in state.stacks and not self._own.files:
            cause = f"The files of {stack} are not stored, so its own variables and secrets are unknown"
            raise refuse(stack, f"{cause}. Deploy it from its project once")
        self._stored_names = set(list_variable_names(state, stack))
        # A new stack has no files of its own, and so is merged like the other one.
        self._layout = self._own if self._own.files else self._theirs
        self._values = self._index_values()

    def build_request(self, options: DeployRequest) -> DeployRequest:
        """Return the request, with the options of another. Its mounted directories are only described."""
        own = self._own.project
        theirs = self._theirs.project
        texts = self._own.files | self._select_shared_files()
        first_name, *override_names = _list_merged_names(self._layout)
        current = self._state.current_deployment(self._stack)
        fields = {
            "filename": first_name,
            "compose": texts[first_name],
            "overrides": [ComposeFileText(filename=name, compose=texts[name]) for name in override_names],
            "files": texts,
            "variables": {name: value for name, value in self._own.variables.items() if name not in self._stored_names},
            "indirect_variables": dict.fromkeys(own.indirect_variables, True),
            "profiles": list(self._layout.profiles),
            "executables": own.executables | theirs.executables,
            "owners": theirs.owners | own.owners,
            "paths": own.paths | theirs.paths,
            "bundles": own.bundles | theirs.bundles,
            # By these, the plan recognizes a promotion from an unrelated project.
            "folder": theirs.folder,
            "repository": theirs.repository,
            "built": self._index_built_digests(),
            "digests": {name: image.digest for name, image in self._index_pinned_images().items()},
            "commit": self.promoted.commit,
            "message": self.promoted.message,
            "commit_author": self.promoted.commit_author,
            "based_on": current.value.number if current else 0,
        }
        return options.model_copy(update=fields)

    def choose_values(self, parsed: "ParsedStack | None") -> dict[str, SecretEnvelope]:
        """Return the values of the secrets and configs, by id. Before the files are parsed, they are only a guess."""
        if parsed is None:
            return {id_: values[0].envelope for id_, values in self._values.items()}
        envelopes = {}
        for id_, source in parsed.content_sources.items():
            fitting = [value for value in self._values.get(id_, ()) if value.origin == (source.file, source.variable)]
            if fitting:
                envelopes[id_] = fitting[0].envelope
        return envelopes

    def index_bundles(self) -> dict[str, BundleIndex]:
        """Return the uploaded content of the promoted deployment's mounted paths, by `BundleRequest.key`."""
        versions = self._state.tables[SECRET_VALUES].objects
        version_ids = []
        for spec in self.promoted.services.values():
            version_ids += [file.value for file in spec.template.files]
            version_ids += [mount.seed_value for mount in spec.template.mounts]
        indexes = {}
        for version in (versions[id_].value for id_ in version_ids if id_ in versions):
            if version.bundle is None:
                continue
            envelope = self._vault.load_envelope(self._state, version)
            for key, bundle in self._theirs.project.bundles.items():
                if bundle.is_stored_as(read_fingerprint(envelope)):
                    indexes[key] = read_index(envelope)
        return indexes

    def require_same_images(self, parsed: "ParsedStack") -> None:
        """Raise `AdmissionError` unless the parsed files give each service the image that has been healthy."""
        source = self.promoted.stack
        for name, spec in parsed.services.items():
            promoted_spec = self.promoted.services.get(name)
            if promoted_spec is None:
                if self._is_built(spec):
                    cause = f"{source} has no image for {name}, which {self._stack} builds"
                    raise refuse(self._stack, f"{cause}. Deploy {source} with the same services first")
                continue
            # The promoted digest under another tag would be misleading, and the next deploy would follow that tag.
            image, _, digest = spec.image_as_written.partition("@")
            promoted_image, _, _ = promoted_spec.image_as_written.partition("@")
            has_same_name = self._is_built(spec) or image in (promoted_image, self._rename_image(promoted_image))
            if not has_same_name or not promoted_spec.template.image.endswith(digest):
                cause = f"{name} runs {promoted_image} in {source}, but would run {spec.image_as_written}"
                remedy = f"If a variable names the image, set it with 'swarmlet env set --stack {self._stack}'"
                raise refuse(self._stack, f"{cause}. {remedy}")

    def require_same_builds(self, parsed: "ParsedStack") -> None:
        """Raise `AdmissionError` if the Compose files that only one of the stacks uses would build other images."""
        from swarmlet.compose.build_overrides import list_differing_builds

        own_names = _list_merged_names(self._layout)
        promoted_names = _list_merged_names(self._theirs)
        own_files = {name: self._layout.files[name] for name in own_names if name not in promoted_names}
        promoted_files = {name: self._theirs.files[name] for name in promoted_names if name not in own_names}
        if services := list_differing_builds(own_files, promoted_files, sorted(parsed.variable_use.of_builds)):
            source = self.promoted.stack
            cause = f"{source} builds {format_name_list(services)} with other settings than {self._stack}"
            place = f"because of {format_name_list([*promoted_files, *own_files])}"
            remedy = f"Deploy {self._stack} from its project, or give both stacks the same 'build'"
            raise refuse(self._stack, f"{cause}, {place}. {remedy}")

    def require_fitting_variables(self, parsed: "ParsedStack") -> None:
        """Raise `AdmissionError` if the stack lacks a variable of the release, or the images have other values."""
        stored_values = decrypt_variables(self._state, self._vault, self._stack)
        variables = PromotedVariables(self._theirs, self._own, stored_values, parsed)
        objections = variables.list_objections(self.promoted.stack, list_ever_waived_names(self._state, self._stack))
        if objections:
            raise AdmissionError(*(_build_refusal(self._stack, objection) for objection in objections))

    def list_pushed_digests(self) -> set[str]:
        """Return the digests of the images that the stack may lack until `build_copies` is committed."""
        return {image.digest for image in self._index_pushed_images().values()}

    def build_copies(self, state: ClusterState, parsed: "ParsedStack", now: float) -> Transaction:
        """Return what lets the stack use the images and mounted paths, like a push. Raises `CatalogError`."""
        copies = []
        for name, image in self._index_pushed_images().items():
            manifest = require_manifest(state, image.repository, image.digest)
            spec = parsed.services.get(name)
            own_image = ImageReference.parse(spec.template.image) if spec else None
            if spec and own_image and self._is_built(spec):
                copies.append(build_tag(state, manifest, own_image.repository, own_image.effective_tag, now))
            elif own_image:
                copies.append(build_copy(state, manifest, own_image.repository, now))
        for index in self.index_bundles().values():
            manifest = require_manifest(state, index.repository, index.manifest)
            copies.append(build_copy(state, manifest, bundle_repository(self._stack), now))
        # Services may share an image, and all copies invalidate garbage collections, but a key is written only once.
        merged = merge_all(copies, f"copy the images of {self.promoted.stack} to {self._stack}")
        return replace(merged, operations=tuple({write.key: write for write in merged.operations}.values()))

    def mark(self, deployment: Deployment) -> Deployment:
        """Return the record of the stack's new deployment with its origin."""
        origin = {"promoted_from": self.promoted.stack, "promoted_number": self.promoted.number}
        return deployment.model_copy(update=origin)

    def list_notes(self) -> list[str]:
        """Return the sentences that name the release, and what the stack does not get of it."""
        source = self.promoted.stack
        commit = f" (commit {self.promoted.commit[:8]})" if self.promoted.commit else ""
        note = f"{self._stack} gets deployment {self.promoted.number} of {source}{commit}."
        shared_names = self._select_shared_files().keys()
        own_names = [name for name, text in self._own.files.items() if self._theirs.files.get(name) != text]
        if kept_names := [name for name in own_names if name not in shared_names and name != ".env"]:
            note += f" It keeps its own {format_name_list(kept_names)}."
        if omitted_names := sorted(self._theirs.files.keys() - self._own.files.keys() - shared_names - {".env"}):
            note += f" It does not get {format_name_list(omitted_names)}."
        notes = [note]
        if unpinned_names := sorted(self.promoted.services.keys() - self._index_pinned_images().keys()):
            notes.append(f"{source} has no digest for {format_name_list(unpinned_names)}, so only the name is taken.")
        return notes

    def _is_built(self, spec: ServiceSpec) -> bool:
        # An agent loads the parser only with its first deploy.
        from swarmlet.compose.service.build import BUILT_TAG, built_repository

        return spec.template.image.partition("@")[0] == f"{built_repository(self._stack, spec.name)}:{BUILT_TAG}"

    def _select_shared_files(self) -> dict[str, str]:
        """Return the promoted Compose files, without those that only its stack merges."""
        foreign_names = set(_list_merged_names(self._theirs)) - set(_list_merged_names(self._layout))
        return {name: text for name, text in self._theirs.compose_files.items() if name not in foreign_names}

    def _index_values(self) -> Mapping[str, list[_Value]]:
        """Return the candidates for each secret and config of the stack, by id, the preferred one first."""
        values = defaultdict[str, list[_Value]](list)
        versions = self._state.tables[SECRET_VALUES].objects
        for spec in self.promoted.services.values():
            for file in spec.template.files:
                path = self._theirs.project.secret_files.get(file.secret_id)
                if path and file.kind is SecretKind.CONFIG and file.value in versions:
                    id_ = secret_id(file.kind, self._stack + file.source.removeprefix(self.promoted.stack))
                    envelope = self._vault.load_envelope(self._state, versions[file.value].value)
                    values[id_].append(_Value((path, ""), envelope))

        project = self._own.project
        origins = {id_: (path, "") for id_, path in project.secret_files.items()}
        for id_, variable in project.secret_variables.items():
            if variable not in self._stored_names:  # a stored variable may have changed since the last deploy
                origins[id_] = ("", variable)
        for id_, envelope in load_mounted_values(self._state, self._vault, self._stack, origins).items():
            values[id_].append(_Value(origins[id_], envelope))
        return values

    def _index_pinned_images(self) -> dict[str, ImageReference]:
        """Return the images of the promoted services that have a digest, by service."""
        images = {name: ImageReference.parse(spec.template.image) for name, spec in self.promoted.services.items()}
        return {name: image for name, image in images.items() if image and image.digest}

    def _index_pushed_images(self) -> dict[str, ImageReference]:
        """Return the promoted images that are in the cluster's own registry, by service."""
        return {name: image for name, image in self._index_pinned_images().items() if is_pushed(image.repository)}

    def _index_built_digests(self) -> dict[str, str]:
        """Return `DeployRequest.built`. The source lacks the digests of a deploy that has taken the newest builds."""
        digests = {name: digest for name, digest in self._theirs.project.built.items() if digest == NO_BUILD_DIGEST}
        return digests | {name: image.digest for name, image in self._index_pushed_images().items()}

    def _rename_image(self, name: str) -> str:
        """Return the stack's own name for an image or a repository of the promoted stack. Any other stays the same."""
        prefix = f"{CLUSTER_REGISTRY}/{self.promoted.stack}/"
        return f"{CLUSTER_REGISTRY}/{self._stack}/{name.removeprefix(prefix)}" if name.startswith(prefix) else name


def refuse(stack: str, message: str) -> AdmissionError:
    """Return the error for a promotion that has changed nothing."""
    return AdmissionError(_build_refusal(stack, message))


def _build_refusal(stack: str, message: str) -> AdmissionRefusal:
    return AdmissionRefusal(RULE, STACKS + stack, message, RefusalKind.CONFLICT)


def _list_merged_names(source: StackSource) -> list[str]:
    return list(source.project.compose_files) or list(source.files)[:1]
