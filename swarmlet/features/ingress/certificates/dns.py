"""Keeps the TXT records of the DNS-01 challenges that are in the cluster state (RFC 8555, 8.4).

- Each challenge has a background task, so that a slow DNS provider delays no other order.
- A record name holds one challenge at a time, because some providers keep only one value for a name. A domain and its
  wildcard have the same record name, and so can names whose `_acme-challenge` is a CNAME.
- Only one change is sent to the provider at a time, because some providers replace the whole zone.
- A record is removed once its challenge has left the state. A new leader creates the same records again.
"""

import asyncio
from collections.abc import Collection
from hashlib import sha256
from typing import Protocol
from weakref import WeakValueDictionary

import structlog
from msgspec import Struct, field

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.host_certificates import base64_url
from swarmlet.errors import SwarmletError
from swarmlet.model.certificates import Challenge, ChallengeType
from swarmlet.network.certificate_hosts import WILDCARD

RECORDS_MAX = 4
"""The most records at a time. Each has a child process while it propagates."""
CA_CACHE_S = 60.0
"""The pause between two challenges of one record name. Let's Encrypt may cache the first value for this long."""

log = structlog.get_logger()


class DnsChallengeFailed(SwarmletError):
    """Records cannot be read, created or removed at the DNS provider."""


class TxtRecord(Struct, frozen=True):
    """The TXT record of one challenge. Names have no final dot."""

    zone: str
    name: str
    value: str


class DnsProvider(Protocol):
    """The operations on TXT records. They raise `DnsChallengeFailed`. Implemented by `dns_provider.LexiconProvider`."""

    async def locate(self, name: str, value: str) -> TxtRecord:
        """Return the record to create for a name, after following its CNAME records."""

    async def create(self, record: TxtRecord) -> None:
        """Create a record, unless it exists."""

    async def wait_for_propagation(self, record: TxtRecord) -> None:
        """Wait for a limited time until the zone's name servers return the record."""

    async def delete(self, record: TxtRecord) -> None:
        """Delete a record, if it exists."""


class _Progress(Struct):
    """The state of one challenge's record."""

    is_ready: bool = False
    problem: str = ""
    withdrawn: asyncio.Event = field(default_factory=asyncio.Event)


class DnsChallengeRecords:
    """The TXT records of one leader's DNS challenges. Close it after use."""

    def __init__(self, provider: DnsProvider) -> None:
        self._provider = provider
        self._tasks = TaskScope("DNS challenges")
        self._progress: dict[Challenge, _Progress] = {}
        self._name_locks = WeakValueDictionary[str, asyncio.Lock]()
        self._provider_lock = asyncio.Lock()
        self._record_slots = asyncio.Semaphore(RECORDS_MAX)

    def update(self, challenges: Collection[Challenge]) -> None:
        """Start creating the records of the new DNS challenges, and removing the records of all others."""
        for challenge in self._progress.keys() - set(challenges):
            self._progress.pop(challenge).withdrawn.set()
        for challenge in challenges:
            if challenge.method is ChallengeType.DNS and challenge not in self._progress:
                self._progress[challenge] = _Progress()
                self._tasks.spawn(self._maintain_record(challenge, self._progress[challenge]))

    def is_ready(self, challenge: Challenge) -> bool:
        """Return whether the CA may validate a challenge of any type now. Raises `DnsChallengeFailed`."""
        if challenge.method is not ChallengeType.DNS:
            return True
        progress = self._progress.get(challenge)
        if progress is not None and progress.problem:
            raise DnsChallengeFailed(progress.problem)
        return progress is not None and progress.is_ready

    async def close(self) -> None:
        """Stop all work. The records remain, since the next leader continues their orders."""
        self._progress.clear()
        await self._tasks.close()

    async def _maintain_record(self, challenge: Challenge, progress: _Progress) -> None:
        """Create a challenge's record when its name is free, and remove it once the challenge is withdrawn."""
        name = f"_acme-challenge.{challenge.name.removeprefix(WILDCARD)}"
        value = base64_url(sha256(challenge.answer.encode()).digest())
        try:
            async with self._provider_lock:
                record = await self._provider.locate(name, value)
        except DnsChallengeFailed as error:
            progress.problem = str(error)
            return

        async with self._name_locks.setdefault(record.name, asyncio.Lock()):
            async with self._record_slots:
                try:
                    await self._publish(record, progress)
                except DnsChallengeFailed as error:
                    progress.problem = str(error)
                # A failed request may have created the record too, and so may an earlier leader.
                await self._delete(record)
            if progress.is_ready:
                await asyncio.sleep(CA_CACHE_S)

    async def _delete(self, record: TxtRecord) -> None:
        """Delete a record. A failure is only logged, since a leftover record is harmless."""
        try:
            async with self._provider_lock:
                await self._provider.delete(record)
        except DnsChallengeFailed as error:
            log.warning("dns_record_cleanup_failed", record=record.name, problem=str(error))

    async def _publish(self, record: TxtRecord, progress: _Progress) -> None:
        """Create a record, and return once its challenge is withdrawn. Raises `DnsChallengeFailed`."""
        if progress.withdrawn.is_set():
            return
        async with self._provider_lock:
            await self._provider.create(record)
        await self._provider.wait_for_propagation(record)
        progress.is_ready = True
        await progress.withdrawn.wait()
