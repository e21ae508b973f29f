"""The inputs of `tests/e2e/test_worker_disk.py` have a marker in every text field, or a reason why not."""

import json
from collections.abc import Iterator

from pydantic import BaseModel

from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.main.features import load_routes
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stored_texts import list_text_paths
from swarmlet.model.texts import Encrypted
from tests.e2e.marked_inputs import COMPOSE, MARKER, REQUESTS, STACK, VARIABLES

UNMARKED_IN_SPECS = {
    "a deploy sets it": (
        "FileMount.value HttpPolicy.original_hosts HttpRoute.source_host Mount.seed_value Placement.architectures "
        "ServiceSpec.unlisted_networks ServiceSpec.written_image TaskTemplate.linked_revisions TaskTemplate.salt "
        "TaskTemplate.signed_by"
    ),
    "its syntax has no room for a word": (
        "AllowedSource.addresses BackendTls.ca_pem BackupPolicy.schedule BackupPolicy.time_zone "
        "ContainerOptions.cpuset ContainerOptions.dns Device.permissions HttpPolicy.allow_from JobPolicy Mount.options "
        "Mount.propagation Placement.platform PublishedPort.host_address ServiceSpec.fixed_addresses "
        "SharedMiddleware.allow_from TaskTemplate.cap_add TaskTemplate.cap_drop Ulimit.name"
    ),
    "the marker is in base64": "FileMount.content_base64",
    "it is the public path of a file that the client sends": "FileMount.path Mount.seed",
}
UNMARKED_IN_REQUESTS = {
    "the marker is in base64": "SecretCreation.value SecretRotation.value",
    "it is stored only with a restore point, in a field that is declared encrypted": "RestoreRequest.at_words",
    "it becomes `DeployRequest.accepted_risks`": "UpdateRequest.accepted_risks",
    "it becomes the `DeployRequest` field of its name": "PromotionRequest.accepted_risks PromotionRequest.check",
    "it becomes `CloneRequest.sanitizer`": "RefreshRequest.sanitizer",
    "the test of a Git deploy sets it": "PreviewChanges",
    "it must be an existing object's name, id, digest or value": (
        "ApprovalRequest ForkApprovalRequest "
        "BackupDownloadRequest BackupRestoreRequest.backup BackupRestoreRequest.node BackupRunRequest "
        "BackupTestRequest DatabaseImportRequest DeployRequest.built DeployRequest.commit DeployRequest.digests "
        "DeploymentIntent.commit StackRollbackRequest InstallRequest.commit InstallRequest.template Template.commit "
        "DeployRequest.edits ImagePullRequest ReleaseRequest ScanRequest ServiceSelection TaintRemoval UpgradeRequest "
        "PromotionRequest.source RefreshRequest.id RefreshRequest.source "
        "RebootRequest CheckRequest UpdateRequest.services UpdateRequest.to "
        "RestoreRequest.repository RestoreRequest.id VariablesChange.expected VolumeCreateRequest.node "
        "VolumeLockRequest.expected VolumeNodeRequest VolumeRestoreRequest VotersRequest"
    ),
    "it is the public name of a new object": (
        "AccessGrant.stacks BackupRestoreRequest.name ImageLoadRequest ImageTagRequest RestoreRequest.name "
        "VolumeImportRequest VolumeSnapshotRequest ClientCertificateRequest"
    ),
    "it is a key, a certificate or a ciphertext": (
        "BackupRecipientsRequest CertificateImport ImageSignerRequest EncryptedSecretValue DeployRequest.encrypted "
        "OptionChanges.ca ReceiverAddress.ca"
    ),
    "it is in one ciphertext with a marked field": (
        "RepositoryAccess Bundle BundleIndex Chunk DeployRequest.bundles DeployRequest.contents "
        "DeployRequest.executables DeployRequest.owners DeployRequest.paths Outline"
    ),
    "a server must accept it; tests/model/test_texts.py covers its stored field": (
        "ClaimMappingRequest OidcClient OidcProviderRequest FollowRequest.forge_url FollowRequest.token"
    ),
    "it goes to one node, and not into the store": (
        "BuildRequest DebugRequest DownloadRequest ExecRequest ForwardRequest PortProbe UploadRequest HostPullRequest "
        "InstallRequest.source SearchRequest"
    ),
}


def list_marked_fields(value: object, field: str = "") -> Iterator[str]:
    if isinstance(value, BaseModel):
        for name, item in value:
            yield from list_marked_fields(item, f"{type(value).__name__}.{name}")
    elif isinstance(value, dict):
        yield from list_marked_fields([*value.keys(), *value.values()], field)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from list_marked_fields(item, field)
    elif isinstance(value, str) and MARKER.search(value.lower()):
        yield field


def assert_excused(unmarked: set[str], excuses: dict[str, str]) -> None:
    """Compare the fields without a marker with the excuses, which name a field or a whole model."""
    excused = set(" ".join(excuses.values()).split())
    unexcused = {field for field in unmarked if excused.isdisjoint((field, field.partition(".")[0]))}
    assert not unexcused, f"put a marker into these in tests/e2e/marked_inputs.py: {' '.join(sorted(unexcused))}"
    assert excused <= unmarked | {field.partition(".")[0] for field in unmarked}


def test_the_compose_file_marks_every_text_of_a_spec() -> None:
    source = ComposeSource(filename="compose.yaml", text=json.dumps(COMPOSE))
    parsed = parse_stack(STACK, ComposeInputs((source,), variables={**VARIABLES, "STORED": "a"}))

    fields = {path.field for path in list_text_paths(ServiceSpec) if path.protection is not Encrypted.ALREADY}

    assert_excused(fields - set(list_marked_fields(parsed.spec)), UNMARKED_IN_SPECS)


def test_the_requests_mark_every_text_of_a_request_body() -> None:
    bodies = {}
    for routes in load_routes():
        bodies |= {route.endpoint.route: route.endpoint.body for route in routes.items if route.endpoint.body}
    fields, marked = set(), set[str]()
    for body in bodies.values():
        fields |= {path.field for path in list_text_paths(body)}
    for request in REQUESTS:
        marked.update(list_marked_fields(bodies[request.route].model_validate_json(json.dumps(request.body))))

    assert_excused(fields - marked, UNMARKED_IN_REQUESTS)
