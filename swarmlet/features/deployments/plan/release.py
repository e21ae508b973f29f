"""What a deploy records of its files, and how a deploy to a clone stays isolated."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.features.deployments.plan.edits import require_edited_deployment
from swarmlet.features.deployments.plan.stored_variables import has_same_files
from swarmlet.model.access import CREDENTIALS, Principal
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import CloneStep
from swarmlet.model.databases import identify_server
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.releases.features import downgrade_to_level
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, StateKey
from swarmlet.model.spec import StackSpec
from swarmlet.model.stack_variables import DeployedVariables
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.updates import TextPlace
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import Release
from swarmlet.workloads.encryption.clones import decrypt_restrictions
from swarmlet.workloads.encryption.sources import ProjectInputs, decrypt_source, describe_source, encrypt_source
from swarmlet.workloads.stack_isolation import Isolation, check_names_are_free

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack


def describe_release(
    state: ClusterState,
    vault: Vault,
    key: StateKey | None,
    author: str,
    request: DeployRequest,
    parsed: "ParsedStack",
    stored_variables: DeployedVariables,
) -> Release:
    """Return what to record of a deploy. Without a key (dry run), there is no source. Raises `AdmissionError`."""
    stack = StackName(parsed.name)
    current = state.current_deployment(stack)

    # A request that was prepared against an earlier deployment would undo the later one unnoticed.
    current_number = current.value.number if current else 0
    if request.based_on is not None and request.based_on != current_number:
        raise _refuse(stack, f"is no longer at deployment {request.based_on}, on which this deploy is based: try again")
    if request.edits:
        require_edited_deployment(state, stack, request.edits)

    encrypted_source = ""
    has_current_files = False
    if key is not None:
        # The variables for a rehearsal may be secrets too.
        specs = list(parsed.services.values())
        specs += [overrides.apply(parsed.services[name]) for name, overrides in parsed.rehearsal_overrides.items()]
        source = describe_source(request.collect_texts(), request.variables, request.profiles, specs)
        source = source.model_copy(update={"project": _describe_project(state, request, parsed, stored_variables)})
        encrypted_source = encrypt_source(state, vault, key, stack, source)
        # An unchanged source must keep its ciphertext, even after the key has been rotated.
        if current and current.value.source:
            with suppress(SecretUndecryptable):
                current_source = decrypt_source(state, vault, stack, current.value.source)
                has_current_files = has_same_files(current_source, source)
                if current_source == source:
                    encrypted_source = current.value.source

    # Saving the current files unchanged does not make them an edit.
    differs_from_project = current is not None and (current.value.is_edit or not has_current_files)
    return Release(
        author=author,
        source=encrypted_source,
        is_edit=bool(request.edits) and differs_from_project,
        database_servers=tuple(name for name, spec in parsed.services.items() if identify_server(spec.template)),
    )


def _describe_project(
    state: ClusterState, request: DeployRequest, parsed: "ParsedStack", stored_variables: DeployedVariables
) -> ProjectInputs:
    """Return what a later edit needs in place of the project's directory. See `edits.complete_edit`."""
    sources = parsed.content_sources.items()
    image_places = {}
    for name, place in parsed.image_places.items():
        image_places[name] = TextPlace(file=place.filename, line=place.line, column=place.column)
    indirect_names = {name for name, has_value in request.indirect_variables.items() if has_value}
    # A source omits a variable that only a secret uses.
    indirect_names.update(source.variable for _, source in sources if request.variables.get(source.variable))
    project = ProjectInputs(
        compose_files=(request.filename, *(override.filename for override in request.overrides)),
        secret_files={id_: source.file for id_, source in sources if source.file},
        secret_variables={id_: source.variable for id_, source in sources if source.variable},
        image_places=image_places,
        indirect_variables=tuple(sorted(indirect_names)),
        stored_variables=stored_variables,
        folder=request.folder,
        repository=request.repository,
        executables=request.executables,
        owners=request.owners,
        paths=request.paths,
        bundles={key: bundle.strip_for_storage() for key, bundle in request.bundles.items()},
        built=request.built,
    )
    return downgrade_to_level(project, state.active_feature_level)


def keep_scale(state: ClusterState, spec: StackSpec) -> StackSpec:
    """Return a spec with the replica counts that its services have now, as an update leaves them."""
    services = dict(spec.services)
    for service in list_services(state, StackName(spec.name)):
        name = service.spec.name
        if name in services:
            services[name] = services[name].model_copy(update={"replicas": service.spec.replicas})
    return spec.model_copy(update={"services": services})


def require_credential(state: ClusterState, principal: Principal, stack: str) -> Transaction:
    """Return a guard against the revocation of the caller's credential meanwhile. Raises `AdmissionError`."""
    if not principal.credential:
        return Transaction((), ())
    if (stored := state.tables[CREDENTIALS].objects.get(principal.credential)) is None:
        raise _refuse(stack, f"was not deployed, because the credential of {principal.name} has been revoked")
    return Transaction((stored.unchanged_precondition,), ())


class IsolatedStack(NamedTuple):
    """The spec to deploy, which for a clone differs from its files."""

    spec: StackSpec
    secrets: Mapping[str, SecretEnvelope] = {}
    """The clone's copies of external secrets, by id."""
    warnings: Sequence[WarningText] = ()


def isolate_if_clone(state: ClusterState, vault: Vault, spec: StackSpec) -> IsolatedStack:
    """Return what to deploy. A clone stays isolated, and keeps its parent's restrictions. Raises `AdmissionError`."""
    stack = StackName(spec.name)
    stored = state.clones.get(spec.name)
    if state.purpose_of(stack) is ClonePurpose.REHEARSAL:
        raise _refuse(stack, "has a name that is reserved for rehearsals: choose another")
    if state.purpose_of(stack) is ClonePurpose.BACKUP_TEST:  # nodes would delete its data when they need space
        raise _refuse(stack, "has a name that is reserved for test restores: choose another")
    if stored is None:
        return IsolatedStack(spec)
    if stack not in state.stacks or stored.value.step is not CloneStep.CREATED:
        raise _refuse(stack, "is a clone that is incomplete or being removed: see 'swarmlet preview ls'")
    isolation = Isolation(state, stack, stack, clone=decrypt_restrictions(state, vault, stored.value))

    # The clone must not mount the cluster's external secrets, so it gets the copies that were made with it.
    external_files = []
    for service in spec.services.values():
        external_files += [file for file in service.template.files if file.is_external]
    envelopes = {}
    for file in external_files:
        copied_file = file.model_copy(update={"source": isolation.names.rename_secret(file.source)})
        secret = state.tables[SECRETS].objects.get(copied_file.secret_id)
        if secret is None:
            raise _refuse(stack, f"is a clone, and cannot get the external {file.kind} {file.source} that it lacks")
        value = state.tables[SECRET_VALUES].objects[secret.value.current].value
        envelopes[copied_file.secret_id] = vault.load_envelope(state, value)

    # The parent's restrictions apply on top of the files, so that a clone is never more open than its parent.
    declared = isolation.derive(spec.services)
    copies = isolation.restrict(declared)
    check_names_are_free(state, stack, copies)
    restricted = [name for name in copies if copies[name] != declared[name]]
    warnings = []
    if restricted:
        text = (
            f"The clone restricts {format_name_list(restricted)} more than these files do. It keeps the restrictions "
            f"of {stored.value.parent}. To lift one, deploy that change there first."
        )
        warnings.append(WarningKind.CLONE_RESTRICTED.describe(text))
    return IsolatedStack(StackSpec(name=stack, services=copies), envelopes, warnings)


def _refuse(stack: str, why: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("stack-state", STACKS + stack, f"stack {stack} {why}", RefusalKind.CONFLICT))
