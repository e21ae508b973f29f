"""Turns a request for a one-off task into the changes to its service's template."""

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.encrypted_fields import FieldValue, SensitiveField, build_decrypted_update
from swarmlet.model.ids import ServiceId
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.job import OneOffOverrides
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.refusals import require_service
from swarmlet.workloads.encryption.templates import decrypt_template_field, encrypt_template_fields


def build_overrides(
    state: ClusterState, vault: Vault, key: StateKey | None, service: ServiceId, request: OneOffRequest
) -> OneOffOverrides:
    """Encrypt the command and variables like the service's own, since they often contain passwords."""
    values: dict[SensitiveField, FieldValue] = {}
    if request.command or request.entrypoint is not None:
        values[SensitiveField.COMMAND] = request.command
    if request.entrypoint is not None:
        values[SensitiveField.ENTRYPOINT] = request.entrypoint
    if request.environment:
        template = require_service(state, service).value.spec.template
        decrypted = decrypt_template_field(state, vault, service, template, SensitiveField.ENVIRONMENT)
        service_environment = decrypted if isinstance(decrypted, dict) else {}
        values[SensitiveField.ENVIRONMENT] = service_environment | request.environment
    fields = build_decrypted_update(values)
    # A dry run has no key. The encryption takes a whole template, so the fields go into one with a dummy image.
    if key is not None:
        fields |= encrypt_template_fields(state, vault, key, service, TaskTemplate(image="-").model_copy(update=fields))
    plain = OneOffOverrides(
        user=request.user or None, working_dir=request.working_dir or None, tty=request.tty, stdin_open=request.stdin
    )
    return plain.model_copy(update=fields)
