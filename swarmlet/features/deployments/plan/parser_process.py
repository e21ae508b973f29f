"""Parses untrusted Compose files in a child process, so that no input can freeze the agent or fill its memory.

The child imports this module, so it must not import the rest of the API.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from swarmlet._util.limited_process import LimitedProcess, ProcessLimits
from swarmlet.compose import ComposeError, ComposeInputs, ParsedStack, parse_stack
from swarmlet.compose.parse_context import compose_error_at
from swarmlet.compose.yaml_nodes import SourceLocation

if TYPE_CHECKING:
    from swarmlet.features.ingress.certificates.imports import ValidatedCertificate

LIMITS = ProcessLimits(cpu_s=20.0, memory_bytes=512 << 20, result_bytes=32 << 20, timeout_s=120.0, idle_s=60.0)
"""The largest valid files need a few seconds and about 100 MiB."""
_PROCESS = LimitedProcess(LIMITS)


class ParseResult(NamedTuple):
    """A stack without its syntax tree and its validated certificates, or the errors in its files."""

    stack: ParsedStack | None = None
    certificates: Sequence["ValidatedCertificate"] = ()
    errors: Sequence[tuple[SourceLocation, str, str]] = ()
    """The location, key path and message of each error."""


class UntrustedFiles(NamedTuple):
    """The Compose files that a caller has sent. Both methods raise what `LimitedProcess.call` does."""

    caller: str
    stack: str
    given: ComposeInputs

    async def parse(self) -> ParseResult:
        """Parse the files."""
        # Host clock: it only checks the validity of certificates, and is not stored.
        return await _PROCESS.call(self.caller, partial(_parse, self.stack, self.given, time.time()))

    async def locate(self, keys: Sequence[tuple[str, str]]) -> list[SourceLocation | None]:
        """Return the location of each (service, key). This parses again, which keeps the tree out of the agent."""
        return await _PROCESS.call(self.caller, partial(_locate, self.stack, self.given, keys))


def _parse(stack: str, given: ComposeInputs, now: float) -> ParseResult:
    try:
        parsed = parse_stack(stack, given)
        certificates = _validate_certificates(parsed, now) if parsed.certificates else ()
    except ComposeError as first_error:
        errors = (first_error, *first_error.others)
        return ParseResult(errors=[(error.place, error.key_path, error.message) for error in errors])
    # The result is copied into the agent and has a size limit, so drop the parts that the agent does not need.
    trimmed = replace(parsed, parsed_services={}, encryptable_contents={}, builds={}, tree=None, substituted=())
    return ParseResult(trimmed, certificates)


def _locate(stack: str, given: ComposeInputs, keys: Sequence[tuple[str, str]]) -> list[SourceLocation | None]:
    parsed = parse_stack(stack, given)
    return [parsed.source_location_of(service, key) for service, key in keys]


def _validate_certificates(parsed: ParsedStack, now: float) -> list["ValidatedCertificate"]:
    """Validate the certificates of the stack's routes. Checking a huge RSA key can take minutes."""
    # Imported here because few stacks have certificates.
    from swarmlet.cluster.pki.host_certificates import CertificateRefused
    from swarmlet.features.ingress.certificates.imports import ValidatedCertificate

    by_host: dict[str, ValidatedCertificate] = {}
    for certificate in parsed.certificates:
        try:
            checked = ValidatedCertificate.from_pem(certificate.hosts, certificate.chain_pem, certificate.key_pem, now)
        except CertificateRefused as error:
            raise compose_error_at(certificate.node, str(error)) from error
        first_for_host = by_host.setdefault(checked.host, checked)
        if first_for_host.chain != checked.chain:
            message = f"another route has a different certificate for {checked.host}, use the same secrets in both"
            raise compose_error_at(certificate.node, message)
    return list(by_host.values())
