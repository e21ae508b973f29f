"""ACME DNS-01 challenges: a user-supplied program adds and removes the TXT records.

The program is called like lego's exec provider (https://go-acme.github.io/lego/dns/exec), as `PROGRAM present|cleanup
NAME VALUE`. It must exit once the record has propagated or been removed.
"""

from asyncio.subprocess import STDOUT
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

import structlog

from swarmlet._util.child_process import run_child
from swarmlet.cluster.pki.host_certificates import base64_url
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.model.certificates import Challenge, ChallengeType
from swarmlet.model.redaction import redact
from swarmlet.network.certificate_hosts import NEEDS_DNS_COMMAND, WILDCARD

PROGRAM_TIMEOUT_S = 600.0
"""Some zones take minutes to propagate."""
OUTPUT_CHARS_MAX = 200

log = structlog.get_logger()


class DnsChallengeFailed(SwarmletError):
    """The DNS challenge program is missing, failed or timed out."""


class DnsChallengeRecords:
    """Runner of the user's program that manages TXT records for DNS-01 challenges."""

    def __init__(self, program: Path | None) -> None:
        self._program = program

    async def create_records(self, challenges: Iterable[Challenge]) -> None:
        """Create the TXT records for the DNS-01 challenges. Raises `DnsChallengeFailed`."""
        for challenge in challenges:
            if challenge.method is ChallengeType.DNS:
                await self._run_program("present", challenge)

    async def clean_up(self, challenges: Iterable[Challenge]) -> None:
        """Remove the TXT records. Failures are only logged, since leftover records are harmless."""
        for challenge in challenges:
            if challenge.method is ChallengeType.DNS:
                try:
                    await self._run_program("cleanup", challenge)
                except DnsChallengeFailed as error:
                    log.warning("dns_record_cleanup_failed", host=challenge.name, problem=str(error))

    async def _run_program(self, action: str, challenge: Challenge) -> None:
        """Run the user's program with the action `present` or `cleanup` for one challenge's TXT record."""
        if self._program is None:
            raise DnsChallengeFailed(NEEDS_DNS_COMMAND)
        name = f"_acme-challenge.{challenge.name.removeprefix(WILDCARD)}."
        value = base64_url(sha256(challenge.answer.encode()).digest())
        try:
            status, output = await run_child((self._program, action, name, value), PROGRAM_TIMEOUT_S, stderr=STDOUT)
        except TimeoutError:
            raise DnsChallengeFailed(f"{self._program} timed out") from None
        except OSError as error:
            raise DnsChallengeFailed(f"{self._program} can't be started: {error.strerror}") from error
        if status:
            # Read-only users can see this error, and the program may print its request to the DNS provider, including
            # credentials. The output is therefore redacted.
            last_line = redact(output.strip().rpartition("\n")[2])
            detail = escape_unprintable(last_line)[:OUTPUT_CHARS_MAX]
            raise DnsChallengeFailed(f"{self._program} {action} exited with status {status}: {detail}")
