"""Completes an edit of a deployed stack, which comes without the project's directory, with what was sent before."""

from collections.abc import Container, Mapping
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.redaction import HIDDEN
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.sources import decrypt_source, identify_source
from swarmlet.workloads.encryption.variables import list_variable_names

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

Origin = tuple[str, str]
"""The path and the variable that a secret or config is declared with. One of them is empty."""


def require_edited_deployment(state: ClusterState, stack: StackName, version: str) -> Deployment:
    """Return the current deployment if its source has this version. Raises `AdmissionError`."""
    current = state.current_deployment(stack)
    if current is None or not current.value.source or identify_source(current.value) != version:
        message = f"stack {stack} has changed since you began to edit it: load its source again, and repeat your edit"
        raise AdmissionError(AdmissionRefusal("edit-conflict", STACKS + stack, message, RefusalKind.CONFLICT))
    return current.value


def complete_edit(
    state: ClusterState, vault: Vault, stack: StackName, request: DeployRequest
) -> tuple[DeployRequest, dict[str, Origin]]:
    """Add the inputs of the deployed source that a request lacks. Raises `AdmissionError`.

    Also return, by id, the origins of the secrets and configs for which there is no new value. Their values are never
    added to the request, where they could be interpolated, or be stored in the source.
    """
    deployment = require_edited_deployment(state, stack, request.edits)
    source = decrypt_source(state, vault, stack, deployment.source)
    project = source.project

    # An edit of the redacted source would deploy the placeholder as a credential.
    texts = request.collect_texts()
    for filename, text in texts.items():
        if HIDDEN in text and HIDDEN not in source.files.get(filename, ""):
            message = f"{filename} has {HIDDEN} in place of a credential: edit the revealed source, or use a variable"
            raise AdmissionError(AdmissionRefusal("masked-source", STACKS + stack, message))

    # Stored variables override those of the source, as they override `.env`.
    stored_names = set(list_variable_names(state, stack))
    source_variables = {name: value for name, value in source.variables.items() if name not in stored_names}

    # A secret or config keeps its value unless a new one comes as a file, as a variable, or already encrypted.
    supplied_names = stored_names | request.variables.keys()
    kept_origins: dict[str, Origin] = {}
    for id_, path in project.secret_files.items():
        if path not in request.contents and id_ not in request.encrypted:
            kept_origins[id_] = (path, "")
    for id_, variable in project.secret_variables.items():
        if variable not in supplied_names and id_ not in request.encrypted:
            kept_origins[id_] = ("", variable)

    # The edit does not use these variables again, unless it supplies them.
    unchanged_indirect_names = set(project.indirect_variables) - request.variables.keys()

    # Where both have an input, the request wins over the deployed source.
    update = {
        "variables": source_variables | request.variables,
        "indirect_variables": dict.fromkeys(unchanged_indirect_names, True) | request.indirect_variables,
        "files": texts,  # a Compose file may extend another
        "executables": project.executables | request.executables,
        "owners": project.owners | request.owners,
        "paths": project.paths | request.paths,
        "bundles": project.bundles | request.bundles,
        "built": project.built | request.built,
        "profiles": request.profiles or list(source.profiles),
        "folder": request.folder or project.folder,
    }
    return request.model_copy(update=update), kept_origins


def load_mounted_values(
    state: ClusterState, vault: Vault, stack: StackName, ids: Container[str]
) -> dict[str, SecretEnvelope]:
    """Return those of the given secrets and configs that the services mount, as they are after any rotation."""
    stored_versions = state.tables[SECRET_VALUES].objects
    mounted_versions = {}
    for service in list_services(state, stack):
        for file in service.spec.template.files:
            if file.secret_id in ids and file.value in stored_versions:
                mounted_versions[file.secret_id] = stored_versions[file.value].value
    return {id_: vault.load_envelope(state, version) for id_, version in mounted_versions.items()}


def find_redeclared(kept: Mapping[str, Origin], parsed: "ParsedStack") -> set[str]:
    """Return the ids of the kept secrets and configs that the edit takes from somewhere else."""
    redeclared = set()
    for id_, source in parsed.content_sources.items():
        new_origin = (source.file, source.variable)
        if id_ in kept and kept[id_] != new_origin:
            redeclared.add(id_)
    return redeclared
