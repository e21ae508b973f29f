"""Reads the Compose files of a deploy request, and points refusals at the file and line that caused them."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.errors import SwarmletError
from swarmlet.features.ingress.certificates.imports import ValidatedCertificate
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.written_values import WrittenValues
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.yaml_nodes import SourceLocation
    from swarmlet.features.deployments.plan.parser_process import UntrustedFiles


async def collect_files(
    caller: str,
    stack: str,
    request: DeployRequest,
    secrets: Mapping[str, SecretEnvelope],
    *,
    proxy: str,
    mounted_fingerprints: frozenset[str],
) -> "UntrustedFiles":
    """Return the parser's input for a request."""
    # Imported here to save memory on agents that never receive a deploy.
    await asyncio.to_thread(import_module, "swarmlet.features.deployments.plan.parser_process")
    from swarmlet.compose import ComposeInputs, ComposeSource
    from swarmlet.features.deployments.plan.parser_process import UntrustedFiles

    main_file = ComposeSource(request.filename, request.compose)
    override_files = [ComposeSource(override.filename, override.compose) for override in request.overrides]
    inputs = ComposeInputs(
        sources=(main_file, *override_files),
        variables=request.variables,
        files=request.files,
        contents=request.contents,
        executables=request.executables,
        owners=request.owners,
        paths=request.paths,
        bundles=request.bundles,
        mounted_fingerprints=mounted_fingerprints,
        profiles=frozenset(request.profiles),
        folder=request.folder,
        built=request.built,
        proxy=proxy,
        encrypted_sizes={id_: envelope.size_bytes for id_, envelope in secrets.items()},
    )
    return UntrustedFiles(caller, stack, inputs)


async def parse_files(files: "UntrustedFiles") -> tuple["ParsedStack", Sequence[ValidatedCertificate]]:
    """Return the stack and the certificates that it supplies for its ingress routes. Raises `AdmissionError`."""
    from swarmlet._util.limited_process import LimitExceeded

    try:
        result = await files.parse()
    except LimitExceeded as limit:
        message = f"reading the Compose files needs more than {limit}: shorten very long values, or split the stack"
        raise AdmissionError(AdmissionRefusal("compose-file", STACKS + files.stack, message)) from limit
    if result.stack is None:
        refusals = [_file_refusal(files.stack, place, key_path, text) for place, key_path, text in result.errors]
        raise AdmissionError(*refusals)
    return await asyncio.to_thread(_mark_private_paths, result.stack), result.certificates


def _mark_private_paths(parsed: "ParsedStack") -> "ParsedStack":
    """Mark the routes whose paths come from variables, so that views can hide them without reading the source."""
    written = WrittenValues(parsed.compose_texts)
    services = {}
    for name, spec in parsed.services.items():
        routes = [
            route.model_copy(update={"is_path_private": not written.has_path(route.path)}) for route in spec.ingress
        ]
        services[name] = spec.model_copy(update={"ingress": tuple(routes)})
    return replace(parsed, services=services)


async def add_source_locations(refused: AdmissionError, files: "UntrustedFiles") -> AdmissionError:
    """Add the Compose file location to each admission error, and sort the errors by location."""
    # A refusal names the store's key of a service, whereas the files know the service by its short name.
    service_prefix = f"{SERVICES}{files.stack}."
    keys = [(refusal.object.removeprefix(service_prefix), refusal.key) for refusal in refused.refusals]
    try:
        places = await files.locate(keys)
    except SwarmletError:
        return refused  # the refusals matter more than a failure to locate them

    refusals = []
    for refusal, place in zip(refused.refusals, places, strict=True):
        if place:
            refusals.append(refusal.with_position(place.filename, place.line, place.column))
        else:
            refusals.append(refusal)
    refusals.sort(key=lambda refusal: (refusal.file, refusal.line))
    return AdmissionError(*refusals)


def _file_refusal(stack: str, place: "SourceLocation", key_path: str, message: str) -> AdmissionRefusal:
    message = f"{key_path}: {message}" if key_path else message
    refusal = AdmissionRefusal("compose-file", STACKS + stack, message, key=key_path)
    return refusal.with_position(place.filename, place.line, place.column)
