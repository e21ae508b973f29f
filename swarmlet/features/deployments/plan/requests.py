"""Parse a request to deploy a stack, in a child process. However often it is planned, it is parsed only here."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.authorization import catch_up_with_leader, check_permission
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.features.deployments.plan.bundles import list_mounted_fingerprints
from swarmlet.features.deployments.plan.compose_files import collect_files, parse_files
from swarmlet.features.deployments.plan.deploy_thread import run_in_deploy_thread
from swarmlet.features.deployments.plan.edits import Origin, complete_edit, find_redeclared, load_mounted_values
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.stored_variables import StoredVariables
from swarmlet.features.ingress.certificates.imports import ValidatedCertificate
from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import StackName
from swarmlet.model.stack_variables import DeployedVariables
from swarmlet.workloads.admission.ports import find_http_port_owner
from swarmlet.workloads.encryption.variables import decrypt_variables

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.features.deployments.plan.parser_process import UntrustedFiles


class ParsedRequest(NamedTuple):
    """A request with its parsed Compose files."""

    request: DeployRequest
    """The request as its source records it: an edit is completed, and stored variables are left out."""
    principal: Principal
    stack: "ParsedStack"
    files: "UntrustedFiles"
    certificates: Sequence[ValidatedCertificate]
    secrets: Mapping[str, SecretEnvelope]
    """The values of its secrets and configs, by id."""
    kept_secret_ids: Collection[str]
    """Those whose present values an edit keeps."""
    stored_variables: DeployedVariables


async def parse_request(agent: AgentContext, stack: StackName, inputs: Inputs) -> ParsedRequest:
    """Parse and validate the request of a caller who is authorized to deploy the stack. Raises `AdmissionError`."""
    request, secrets, principal = inputs
    if request.vacated_ports:
        check_permission(principal, Permission.ADMINISTER)
    await catch_up_with_leader(agent)  # a variable may just have been set through another node

    # An edit has only the Compose files. It keeps the values of the secrets and configs that the stack has now.
    origins: dict[str, Origin] = {}
    kept: dict[str, SecretEnvelope] = {}
    if request.edits:
        state = agent.consensus.replica.state.copy()
        request, origins = await run_in_deploy_thread(complete_edit, state, agent.vault, stack, request)
        kept = await run_in_deploy_thread(load_mounted_values, state, agent.vault, stack, origins)

    # The files are parsed with the stack's stored variables, which those of the request override.
    stored = decrypt_variables(agent.consensus.replica.state, agent.vault, stack)
    request_with_variables = request.model_copy(update={"variables": stored | request.variables})
    variables = await run_in_deploy_thread(
        StoredVariables, agent.consensus.replica.state.copy(), agent.vault, stack, request, stored
    )
    request_with_variables.files = variables.own_files | variables.stand_ins
    # The deployment's source omits stored values, whether or not the client has sent them.
    unstored_variables = request.variables.items() - stored.items()
    request = request.model_copy(update={"variables": dict(sorted(unstored_variables)), "files": variables.own_files})

    context = agent.admission_context().without_foreign_ports(request.vacated_ports)
    proxy = find_http_port_owner(agent.consensus.replica.state, context, ignored_stack=stack)
    mounted = list_mounted_fingerprints(agent.consensus.replica.state, agent.vault, stack)
    collect = partial(collect_files, principal.name, stack, proxy=proxy, mounted_fingerprints=mounted)
    files = await collect(request_with_variables, {**kept, **secrets})
    parsed, certificates = await parse_files(files)
    is_withheld = variables.must_withhold(parsed)
    if is_withheld:
        request_with_variables.files = variables.own_files
    # A secret that the edit takes from another file or variable must not keep its old value, so parse again.
    redeclared = find_redeclared(origins, parsed)
    if redeclared or is_withheld:
        kept = {id_: envelope for id_, envelope in kept.items() if id_ not in redeclared}
        files = await collect(request_with_variables, {**kept, **secrets})
        parsed, certificates = await parse_files(files)
    if agent.consensus.replica.state.is_copy(stack):
        certificates = ()  # they are for the parent's hosts
    variables.require_one_value(parsed)
    parsed = variables.add_warnings(parsed, is_withheld=is_withheld)
    deployed = variables.describe(parsed, is_withheld=is_withheld)
    return ParsedRequest(request, principal, parsed, files, certificates, {**kept, **secrets}, kept.keys(), deployed)
