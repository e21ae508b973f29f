"""What a host's traffic process is told of certificates: one for each host name, and what authorities are answered.

A worker opens no key: it fetches each host's certificate from a voter, and serves the one before until then.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from math import inf
from typing import Any

from msgspec import Struct

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, Certificate, Challenge, Method, Source
from swarmlet.model.dirty import changed
from swarmlet.model.secrets import DATA_KEYS
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.core.hosts import ANY, certificates_of, hosts_of, own_authority, served
from swarmlet.network.certificates.core.wishes import DAY_S
from swarmlet.network.certificates.host_authority import HostAuthority, challenge_certificate
from swarmlet.network.protocol.messages import ControlKind

SIGNED_AGAIN_S = 300 * DAY_S
"""What the cluster's own authority signs is valid for a year."""
LOOK_EVERY_S = 60.0
"""Certificates begin and end by themselves."""
FETCHED_AT_ONCE = 50
RETRY_S, RETRY_S_MAX = 0.5, 10.0
HERE = ("localhost", "127.0.0.1", "::1")

HostCertificate = tuple[bytes, bool]
"""The chain with its key, and whether clients trust it (`traffic.ingress.certificates`)."""
GivenCertificates = dict[str, tuple[HostCertificate, float]]
"""By host, each with the seconds for which it holds."""
Challenges = tuple[Mapping[str, str], Mapping[str, bytes], Mapping[str, str]]
"""`traffic.ingress.challenges`"""


class _Made(Struct, frozen=True):
    by: Certificate
    """It, or the authority that signed it."""
    told: HostCertificate
    until: float


class HostCertificates:
    def __init__(self, vault: Vault, own_names: Collection[str], clock: Callable[[], float] = time.time) -> None:
        """`own_names`: names and addresses of this very host."""
        self._vault, self._clock = vault, clock
        self._own_names = tuple(dict.fromkeys((*HERE, *own_names)))
        self._made: dict[str, _Made] = {}
        self._made_from: tuple[object, ...] = ()
        self._look_at = 0.0
        self._proofs: dict[Challenge, bytes] = {}
        self._lacking: dict[str, Certificate] = {}
        """What a worker has to fetch."""
        self._lacks, self._failure = asyncio.Event(), ""
        self.begin()

    def begin(self) -> None:
        """Another process is told from now on."""
        self._told: dict[str, HostCertificate] = {}
        self._told_challenges: Challenges | None = None
        """The process may still have those of the agent before."""
        self._is_all_told = False

    def news(self, state: ClusterState, hosts: Collection[str], is_certain: bool) -> Iterator[tuple[Any, ...]]:
        """What the process is to be told now. `hosts`: as rules name them. `is_certain`: this agent knows all of it."""
        self._look(state, hosts)
        has_all = is_certain and not self._lacking
        told, is_whole = {host: each.told for host, each in self._made.items()}, has_all and not self._is_all_told
        if changes := {host: told.get(host) for host in (told if is_whole else changed(self._told, told))}:
            yield ControlKind.HOST_CERTIFICATES, changes, is_whole
        if is_certain and (challenges := self._challenges(state)) != self._told_challenges:
            self._told_challenges = challenges
            yield ControlKind.CHALLENGES, *challenges
        self._told, self._is_all_told = told, has_all or (is_certain and self._is_all_told)

    def _look(self, state: ClusterState, hosts: Collection[str]) -> None:
        """What has not changed stays the very same."""
        now, tables = self._clock(), state.tables
        made_from = frozenset(hosts), dict(tables[CERTIFICATES].objects), dict(tables[DATA_KEYS].objects)
        if made_from == self._made_from and now < self._look_at:
            return
        self._made_from, self._look_at = made_from, now + LOOK_EVERY_S
        by = self._issuers(state, hosts, now)
        self._lacking = {host: each for host, each in by.items() if self._as_before(host, each, now) is None}
        self._made = {host: each for host, each in self._made.items() if host in by}
        if self._vault.is_ready(state):
            self._made |= {host: self._make(state, host, each, now) for host, each in self._lacking.items()}
            self._lacking = {}
        elif self._lacking:
            self._lacks.set()

    def given(self, state: ClusterState, hosts: Collection[str]) -> GivenCertificates:
        """For a worker: those of the hosts that a route or a certificate names."""
        now = self._clock()
        by = self._issuers(state, hosts_of(state), now)
        made = {host: self._make(state, host, by[host], now) for host in hosts if host in by}
        return {host: (each.told, each.until - now) for host, each in made.items()}

    async def keep_fetching(
        self, fetch: Callable[[Sequence[str]], Awaitable[GivenCertificates]], fetched: Callable[[], None]
    ) -> None:
        delay_s = RETRY_S
        while True:
            await self._lacks.wait()
            wanted, given = dict(islice(self._lacking.items(), FETCHED_AT_ONCE)), GivenCertificates()
            try:
                given, self._failure = await fetch(list(wanted)) if wanted else {}, ""
            except SwarmletError as error:
                self._failure = str(error)
            for host, (told, for_s) in given.items():
                if host in wanted and self._lacking.get(host) is wanted[host]:
                    self._made[host] = _Made(self._lacking.pop(host), told, self._clock() + for_s)
            if not self._lacking:
                self._lacks.clear()
            if given:
                delay_s = RETRY_S
                fetched()
            elif wanted:
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, RETRY_S_MAX)

    def problems(self, state: ClusterState) -> list[str]:
        """Of certificates that people have to bring again, or that a worker does not get."""
        if not self._vault.is_ready(state):
            return [f"this node lacks certificates for HTTPS: {self._failure}"] if self._failure else []
        return [
            f"{each.name}: its certificate's key is sealed with a data key that is not here: import it again"
            for each in certificates_of(state, Source.IMPORTED)
            if self._vault.is_lost(state, each.private_key)
        ]

    def _issuers(self, state: ClusterState, hosts: Collection[str], now: float) -> dict[str, Certificate]:
        """By host: its certificate, or the authority that signs one."""
        opens = self._vault.is_ready(state)

        def readable(each: Certificate | None) -> Certificate | None:
            return None if each is None or (opens and self._vault.is_lost(state, each.private_key)) else each

        found, own = served(state, hosts, now), readable(own_authority(state))
        return {host: by for host in {*hosts, *found, ANY} if (by := readable(found.get(host)) or own) is not None}

    def _as_before(self, host: str, by: Certificate, now: float) -> _Made | None:
        made = self._made.get(host)
        return made if made is not None and made.by is by and now < made.until else None

    def _make(self, state: ClusterState, host: str, by: Certificate, now: float) -> _Made:
        key = self._vault.open(state, by.private_key)
        if by.source is Source.AUTHORITY:
            names = self._own_names if host == ANY else (host,)
            return _Made(by, (HostAuthority(by.chain, key).sign(names, now), False), now + SIGNED_AGAIN_S)
        changes_at = next((at for at in (by.begins_at, by.ends_at) if now < at), inf)
        return _Made(by, (by.chain.encode() + key, by.begins_at <= now < by.ends_at), changes_at)

    def _challenges(self, state: ClusterState) -> Challenges:
        """All that are open."""
        open_ = [challenge for order in state.tables[ORDERS].objects.values() for challenge in order.value.challenges]
        self._proofs = {
            each: self._proofs.get(each) or challenge_certificate(each.name, each.answer)
            for each in open_
            if each.method is Method.TLS
        }
        texts = {each.token: each.answer for each in open_ if each.method is Method.HTTP}
        return texts, {each.name: pem for each, pem in self._proofs.items()}, self._thumbprints(state)

    def _thumbprints(self, state: ClusterState) -> dict[str, str]:
        accounts, now = state.tables[ACCOUNTS].objects, self._clock()
        return {
            name: accounts[order.value.directory].value.thumbprint
            for order in state.tables[ORDERS].objects.values()
            if order.value.wait_until <= now and order.value.directory in accounts
            for name in order.value.names
        }
