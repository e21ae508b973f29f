"""The stored request of a waiting deployment, from which any leader can plan it again.

It has the values of secrets, so it is encrypted with the data key like them, and deleted as soon as it is not needed.
"""

import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import NamedTuple

from pydantic import Field

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.gate import refuse
from swarmlet.model.access import CREDENTIALS, AccessGrant, Principal
from swarmlet.model.deployments import DEPLOYMENT_INPUTS, Deployment, DeploymentInput, Origin
from swarmlet.model.frozen import FrozenModel, decode, encode
from swarmlet.model.quantities import format_size
from swarmlet.model.releases.features import downgrade_to_level
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all

PART_BYTES = 512 << 10
PARTS_MAX = 4
"""In base64, a part must fit into one stored object, and all parts into one transaction."""


class Inputs(NamedTuple):
    """All that a deploy is planned from."""

    request: DeployRequest
    secrets: Mapping[str, SecretEnvelope]
    """The values that the client has sent encrypted, by secret id."""
    principal: Principal


class _StoredInputs(FrozenModel):
    request_json: str = Field(repr=False)
    secrets: dict[str, tuple[str, str]] = Field(repr=False)
    """The text and the key of each `SecretEnvelope`, in base64."""
    grants: tuple[AccessGrant, ...]
    credential: str
    credential_digest: str = Field(repr=False)


def build_input_writes(state: ClusterState, vault: Vault, deployment: Deployment, inputs: Inputs) -> Transaction:
    """Return the transaction that stores a deployment's inputs. Raises `AdmissionError` if they are too large."""
    secrets = {id_: (value.text, b64encode(value.value_key).decode()) for id_, value in inputs.secrets.items()}
    # Revoking the author's credential stops the deployment. A commit's credential lasts only for its build.
    credential = "" if deployment.origin is Origin.GIT else inputs.principal.credential
    # An older leader rejects a field that it does not know, even with its default.
    request = downgrade_to_level(inputs.request, state.active_feature_level)
    request_json = request.model_dump_json(exclude={"encrypted"}, exclude_defaults=True)
    stored = _StoredInputs(
        request_json=request_json,
        secrets=secrets,
        grants=inputs.principal.grants,
        credential=credential,
        credential_digest=state.tables[CREDENTIALS].objects[credential].value.digest if credential else "",
    )
    packed = zlib.compress(encode(stored))
    if len(packed) > PARTS_MAX * PART_BYTES:
        limit = format_size(PARTS_MAX * PART_BYTES)
        raise refuse(deployment, f"has to wait, but its files and secrets take more than {limit}: split the stack")

    # `data_key` is a transaction, which must be committed together with the ciphertexts.
    data_key, encrypt = vault.prepare_encryption(state)
    steps = [data_key]
    for part, start in enumerate(range(0, len(packed), PART_BYTES)):
        content = encrypt(packed[start : start + PART_BYTES])
        record = DeploymentInput(stack=deployment.stack, number=deployment.number, part=part, content=content)
        steps.append(build_write(record, None))
    return merge_all(steps)


def load_inputs(state: ClusterState, vault: Vault, deployment: Deployment, now: float) -> Inputs:
    """Return the inputs of a waiting deployment. Raises `AdmissionError` or `SecretUndecryptable`."""
    stack_inputs = state.tables[DEPLOYMENT_INPUTS].by["stack"].get(deployment.stack, {})
    parts = [stored.value for stored in stack_inputs.values() if stored.value.number == deployment.number]
    if not parts:
        raise refuse(deployment, "has lost its files in a restore of the cluster: deploy again")
    parts.sort(key=lambda record: record.part)
    packed = b"".join(vault.decrypt(state, record.content) for record in parts)
    stored_inputs = decode(_StoredInputs, zlib.decompress(packed))
    if stored_inputs.credential:
        _require_valid_credential(state, deployment, stored_inputs, now)

    secrets = {id_: SecretEnvelope(text, b64decode(key)) for id_, (text, key) in stored_inputs.secrets.items()}
    principal = Principal(deployment.author, stored_inputs.grants, credential=stored_inputs.credential)
    return Inputs(DeployRequest.model_validate_json(stored_inputs.request_json), secrets, principal)


def _require_valid_credential(state: ClusterState, deployment: Deployment, inputs: _StoredInputs, now: float) -> None:
    """Raise `AdmissionError` unless the credential whose grants were stored would still be accepted."""
    stored = state.tables[CREDENTIALS].objects.get(inputs.credential)
    # A revoked credential's name can be issued again, with fewer permissions.
    if stored is None or stored.value.digest != inputs.credential_digest:
        raise refuse(deployment, f"cannot continue, because the credential of {deployment.author} has been revoked")
    if stored.value.expires_at <= now:
        raise refuse(deployment, f"cannot continue, because the credential of {deployment.author} has expired")
