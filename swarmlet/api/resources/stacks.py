"""Stacks: deploying and removing them, and writing them in others' formats, without the contents of secrets."""

import asyncio
import os.path
import secrets
import time
from typing import TYPE_CHECKING

import structlog
from aiohttp import web

from swarmlet.api.access.rights import Right, Scope, needs, principal_of
from swarmlet.api.deploying import DeployAdmission
from swarmlet.api.peer import Moment, Peer
from swarmlet.api.requests import PEER, PLAN, ApiRoutes, answer, body, commit, is_dry_run, read, write
from swarmlet.api.resources.secrets import received
from swarmlet.api.resources.services import SALT_BYTES, closed_ports, kept_by_data, service_views
from swarmlet.api.schema.services import ServiceState
from swarmlet.api.schema.stacks import DeployReply, DeployRequest, ExportView, SealedDeployRequest, StackView
from swarmlet.cluster.pki.envelope import Envelope
from swarmlet.cluster.pki.host_certificates import CertificateRefused
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import RevisionHash, ServiceId, StackName
from swarmlet.model.objects import SERVICES, STACKS, Task
from swarmlet.model.releases.versions import LEVEL
from swarmlet.model.service.sealed_fields import to_be_sealed
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificates.imports import CheckedCertificate
from swarmlet.workloads.admission import AdmissionRefusal, Refused
from swarmlet.workloads.admission.policies import notices
from swarmlet.workloads.admission.ports import who_answers_http
from swarmlet.workloads.admission.refusals import known_stack
from swarmlet.workloads.admission.tenancy import check_certificates, within_own_stacks
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.commands import services_of
from swarmlet.workloads.secrets.changes import SecretWrites, sealed_stack
from swarmlet.workloads.secrets.templates import key_to_write_with, opened_spec, sealed_templates

if TYPE_CHECKING:
    from swarmlet.workloads.compose import ComposeError, ParsedStack

YAML_TYPES = ("application/yaml", "application/x-yaml", "text/yaml")
log = structlog.get_logger()
routes = ApiRoutes()


@routes.shows("/v1/stacks")
@needs(Right.READ, Scope.FILTERED)
def list_stacks(moment: Moment, request: web.Request) -> list[StackView]:
    return [stack_view(moment, name) for name in sorted(moment.state.stacks) if principal_of(request).sees(name)]


@routes.shows("/v1/stacks/{stack}")
@needs(Right.READ, Scope.STACK)
def get_stack(moment: Moment, request: web.Request) -> StackView:
    return stack_view(moment, StackName(request.match_info["stack"]))


@routes.post(PLAN)
@routes.put("/v1/stacks/{stack}")
@needs(Right.DEPLOY, Scope.STACK)
async def deploy_stack(request: web.Request) -> web.Response:
    (parsed, sent), peer = await wanted_stack(request), request.app[PEER]
    name, salt = StackName(parsed.spec.name), secrets.token_hex(SALT_BYTES)
    revisions: dict[ServiceId, RevisionHash] = {}
    certificates = await asyncio.to_thread(_checked_certificates, parsed)
    principal, certified = principal_of(request), [name for each in certificates for name in each.chain.names]
    admission = DeployAdmission()
    has_private = any(to_be_sealed(each.template, LEVEL) for each in parsed.spec.services.values())
    needs_key = has_private and not is_dry_run(request)

    async def make(state: ClusterState) -> Transaction:
        nonlocal revisions
        key = await key_to_write_with(peer.consensus, peer.vault) if needs_key else None
        writes = SecretWrites(state, peer.vault, time.time())
        spec = sealed_templates(state, peer.vault, key, sealed_stack(state, writes, parsed.spec, sent))
        try:
            made = await admission.deploy(state, spec, peer.admission_context(), salt)
            within_own_stacks(state, principal, made)
            check_certificates(state, principal, parsed.spec, certified)
        except Refused as refused:
            found = (_placed(each, parsed) for each in refused.refusals)
            raise Refused(*sorted(found, key=lambda each: (each.file, each.line))) from refused
        revisions = stacks.revisions_after(state, name, made)
        return writes.beside(made)

    revision, transaction = await commit(request, make, parsed)
    # After the commit: a dry run and a deploy that is refused import nothing.
    imported = [each.host for each in certificates if await peer.imports.take_if_changed(each)]
    await _retry_parked(peer, name)
    changed = [op.key.removeprefix(SERVICES) for op in transaction.operations if op.key.startswith(SERVICES)]
    warnings = [str(warning) for warning in parsed.warnings]
    moment = peer.moment()
    warnings += [
        f"{id_}: {problem}"
        for id_, each in stacks.services_of(moment.state, name).items()
        for problem in (*closed_ports(moment.observed, each.value, moment.http_ports), kept_by_data(moment, each.value))
        if problem
    ]
    warnings += [*notices.legacy(moment.state, name), *notices.ending_exceptions(moment.state, name, moment.now)]
    reply = DeployReply.of(
        parsed, revision=revision, changed=changed, warnings=warnings, revisions=revisions, imported=imported
    )
    return answer(reply, revision)


def _checked_certificates(parsed: "ParsedStack") -> list[CheckedCertificate]:
    """Raises `Refused`."""
    from swarmlet.workloads.compose.reading import refused

    by_host: dict[str, CheckedCertificate] = {}
    for each in parsed.certificates:
        try:
            checked = CheckedCertificate.of(each.hosts, each.chain_pem, each.key_pem, time.time())
        except CertificateRefused as error:
            raise Refused(_of_file(parsed.name, refused(each.node, str(error)))) from error
        if by_host.setdefault(checked.host, checked).chain != checked.chain:
            message = f"another route has another certificate for {checked.host}, write the same secrets in both"
            raise Refused(_of_file(parsed.name, refused(each.node, message)))
    return list(by_host.values())


async def _retry_parked(peer: Peer, stack: StackName) -> None:
    """A deploy says 'bring this about', also where the file is the same as before."""
    moment = peer.moment()
    tasks = [
        task.value for service in stacks.services_of(moment.state, stack) for task in moment.state.tasks_of(service)
    ]
    parked = [task for task in tasks if (status := moment.status(task)) is not None and status.parked]
    await asyncio.gather(*(_retry_quietly(peer, task) for task in parked))


async def _retry_quietly(peer: Peer, task: Task) -> None:
    """Its node tries it by itself later, where it can't be asked now."""
    try:
        await peer.retry(task)
    except SwarmletError as error:
        log.info("task_not_retried", task=task.id, reason=str(error))


@routes.delete("/v1/stacks/{stack}")
@needs(Right.DEPLOY, Scope.STACK)
async def remove_stack(request: web.Request) -> web.Response:
    stack = StackName(request.match_info["stack"])
    return await write(request, lambda state: stacks.remove(state, stack))


async def wanted_stack(request: web.Request) -> tuple["ParsedStack", dict[str, Envelope]]:
    """From a `DeployRequest`, or the bare Compose file as YAML where it needs no variables and no other files."""
    if request.content_type in YAML_TYPES:
        wanted = SealedDeployRequest(compose=_text(await request.read()))
    else:
        wanted = await body(request, SealedDeployRequest)
    stack, peer = StackName(request.match_info["stack"]), request.app[PEER]
    proxy = who_answers_http(peer.consensus.replica.state, peer.admission_context(), besides=stack)
    # A large file takes its time; nothing else of this agent shall wait for it.
    sent = await asyncio.to_thread(
        lambda: {id_: received(peer.vault, id_, each) for id_, each in wanted.sealed.items()}
    )
    return await asyncio.to_thread(_parsed, stack, wanted, sent, peer.name, proxy), sent


def _parsed(stack: str, wanted: DeployRequest, sent: dict[str, Envelope], own_name: str, proxy: str) -> "ParsedStack":
    # An agent that nobody deploys to does without the reader.
    from swarmlet.workloads.compose import ComposeError, ComposeSource, Given, Unbuilt, parse_stack

    given = Given(
        sources=(
            ComposeSource(wanted.filename, wanted.compose),
            *(ComposeSource(each.filename, each.compose) for each in wanted.overrides),
        ),
        variables=wanted.variables,
        files=wanted.files,
        contents=wanted.contents,
        profiles=frozenset(wanted.profiles),
        folder=wanted.folder,
        node=own_name if os.path.isdir(wanted.folder) else "",  # noqa: PTH112  (`Path.is_dir` may raise)
        unbuilt=Unbuilt(wanted.unbuilt),
        proxy=proxy,
        sealed={id_: each.size_bytes for id_, each in sent.items()},
    )
    try:
        return parse_stack(stack, given)
    except ComposeError as error:
        raise Refused(*(_of_file(stack, each) for each in (error, *error.others))) from error


def _of_file(stack: str, error: "ComposeError") -> AdmissionRefusal:
    message = f"{error.key_path}: {error.message}" if error.key_path else error.message
    found = AdmissionRefusal("compose-file", STACKS + stack, message, key=error.key_path)
    return found.at(error.place.filename, error.place.line, error.place.column)


def _placed(refusal: AdmissionRefusal, parsed: "ParsedStack") -> AdmissionRefusal:
    """With where in the stack's files somebody wrote what is refused."""
    place = parsed.place_of(refusal.object.removeprefix(f"{SERVICES}{parsed.spec.name}."), refusal.key)
    return refusal.at(place.filename, place.line, place.column) if place else refusal


def _text(content: bytes) -> str:
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise web.HTTPBadRequest(text=f"not UTF-8 text: {error.reason} at byte {error.start}") from error


def stack_view(moment: Moment, name: StackName) -> StackView:
    """Raises `Refused` where there is none."""
    found = known_stack(moment.state, name)
    services = [view for view in service_views(moment) if view.stack == name]
    states = {view.state for view in services}
    state = next(
        (worst for worst in (ServiceState.STUCK, ServiceState.PROGRESSING) if worst in states), ServiceState.CONVERGED
    )
    return StackView.of(found.value, revision=found.revision, state=state, services=services)


@routes.get("/v1/stacks/{stack}/export/kubernetes")
@needs(Right.INSPECT, Scope.STACK, by_voter=True)
async def export_kubernetes(request: web.Request) -> web.Response:
    moment = await read(request)
    name = StackName(request.match_info["stack"])
    known_stack(moment.state, name)
    state, vault = moment.state, request.app[PEER].vault
    services = (opened_spec(state, vault, id_, each.value.spec) for id_, each in services_of(state, name).items())
    spec = StackSpec(name=name, services={each.name: each for each in services})
    return answer(await asyncio.to_thread(_exported, spec), moment.state.revision)


def _exported(spec: StackSpec) -> ExportView:
    # Hardly ever asked for: an agent at rest does without it.
    from swarmlet.workloads.kubernetes import as_yaml, to_kubernetes

    exported = to_kubernetes(spec, reveal=False)
    return ExportView.of(exported, stack=spec.name, text=as_yaml(exported))
