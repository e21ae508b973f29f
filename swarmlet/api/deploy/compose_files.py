"""Reads the Compose files of a deploy request, and points refusals at the file and line that caused them."""

import time
from base64 import b64decode
from collections.abc import Mapping
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.host_certificates import CertificateRefused
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.imports import ValidatedCertificate
from swarmlet.workloads.admission import AdmissionRefusal, Refused
from swarmlet.workloads.secrets.seeds import is_unseeded, seeds_needed_by

if TYPE_CHECKING:
    from swarmlet.workloads.compose import ComposeError, ParsedStack


def parse_request(
    stack: str, request: DeployRequest, secrets: Mapping[str, SecretEnvelope], proxy: str
) -> "ParsedStack":
    """Parse the request's Compose files. A large file is slow, so call this in a thread. Raises `Refused`."""
    # Imported here to save memory on agents that never receive a deploy.
    from swarmlet.workloads.compose import ComposeError, ComposeInputs, ComposeSource, parse_stack

    given = ComposeInputs(
        sources=(
            ComposeSource(request.filename, request.compose),
            *(ComposeSource(override.filename, override.compose) for override in request.overrides),
        ),
        variables=request.variables,
        files=request.files,
        contents=request.contents,
        paths=request.paths,
        bundles=request.bundles,
        profiles=frozenset(request.profiles),
        folder=request.folder,
        built=request.built,
        proxy=proxy,
        sealed={id_: envelope.size_bytes for id_, envelope in secrets.items()},
    )
    try:
        return parse_stack(stack, given)
    except ComposeError as error:
        raise Refused(*(_file_refusal(stack, problem) for problem in (error, *error.others))) from error


def check_stack_certificates(parsed: "ParsedStack") -> list[ValidatedCertificate]:
    """Validate the certificates that the stack supplies for its ingress routes. Raises `Refused`."""
    from swarmlet.workloads.compose.parse_context import compose_error_at

    by_host: dict[str, ValidatedCertificate] = {}
    for certificate in parsed.certificates:
        try:
            checked = ValidatedCertificate.from_pem(
                certificate.hosts, certificate.chain_pem, certificate.key_pem, time.time()
            )
        except CertificateRefused as error:
            raise Refused(_file_refusal(parsed.name, compose_error_at(certificate.node, str(error)))) from error
        if by_host.setdefault(checked.host, checked).chain != checked.chain:
            message = f"another route has a different certificate for {checked.host}, use the same secrets in both"
            raise Refused(_file_refusal(parsed.name, compose_error_at(certificate.node, message)))
    return list(by_host.values())


def select_seeds(state: ClusterState, parsed: "ParsedStack") -> dict[str, bytes]:
    """Return the seeds that the deploy must store, by name. Raises `Refused` if a new volume would lack its seed."""
    refusals = {
        mount.seed: AdmissionRefusal(
            "seed-not-sent", f"{SERVICES}{parsed.name}.{name}", problem, key=f"volumes.{mount.target}"
        )
        for name, spec in parsed.services.items()
        for mount in spec.template.mounts
        if is_unseeded(state, mount) and (problem := parsed.seeds[mount.seed].problem)
    }
    if refusals:
        raise add_source_locations(Refused(*refusals.values()), parsed)
    needed = {name: parsed.seeds[name] for name in sorted(seeds_needed_by(state, parsed.services.values()))}
    return {name: b64decode(seed.content_base64) for name, seed in needed.items() if not seed.problem}


def add_source_locations(refused: Refused, parsed: "ParsedStack") -> Refused:
    """Add the Compose file location to each admission error, and sort the errors by location."""
    located = (_with_location(refusal, parsed) for refusal in refused.refusals)
    return Refused(*sorted(located, key=lambda refusal: (refusal.file, refusal.line)))


def _with_location(refusal: AdmissionRefusal, parsed: "ParsedStack") -> AdmissionRefusal:
    place = parsed.source_location_of(refusal.object.removeprefix(f"{SERVICES}{parsed.spec.name}."), refusal.key)
    return refusal.with_position(place.filename, place.line, place.column) if place else refusal


def _file_refusal(stack: str, error: "ComposeError") -> AdmissionRefusal:
    message = f"{error.key_path}: {error.message}" if error.key_path else error.message
    refusal = AdmissionRefusal("compose-file", STACKS + stack, message, key=error.key_path)
    return refusal.with_position(error.place.filename, error.place.line, error.place.column)
