"""What a host's traffic process is told of certificates: one for each host name, and what authorities are answered."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from math import inf
from typing import Any

from msgspec import Struct

from swarmlet.controllers.certificates.hosts import ANY, certificates_of, own_authority, served
from swarmlet.controllers.certificates.wishes import DAY_S
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, Certificate, Challenge, Method, Source
from swarmlet.model.dirty import changed
from swarmlet.model.secrets import DATA_KEYS
from swarmlet.model.state import ClusterState
from swarmlet.security.host_authority import HostAuthority, challenge_certificate
from swarmlet.security.vault import Vault
from swarmlet.traffic.messages import ControlKind

SIGNED_AGAIN_S = 300 * DAY_S
"""What the cluster's own authority signs is valid for a year."""
LOOK_EVERY_S = 60.0
"""Certificates begin and end by themselves."""
HERE = ("localhost", "127.0.0.1", "::1")

HostCertificate = tuple[bytes, bool]
"""The chain with its key, and whether clients trust it (`traffic.ingress.certificates`)."""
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
        told, is_whole = {host: each.told for host, each in self._made.items()}, is_certain and not self._is_all_told
        if changes := {host: told.get(host) for host in (told if is_whole else changed(self._told, told))}:
            yield ControlKind.HOST_CERTIFICATES, changes, is_whole
        if is_certain and (challenges := self._challenges(state)) != self._told_challenges:
            self._told_challenges = challenges
            yield ControlKind.CHALLENGES, *challenges
        self._told, self._is_all_told = told, is_certain

    def _look(self, state: ClusterState, hosts: Collection[str]) -> None:
        """What has not changed stays the very same."""
        now, tables = self._clock(), state.tables
        made_from = frozenset(hosts), dict(tables[CERTIFICATES].objects), dict(tables[DATA_KEYS].objects)
        if made_from == self._made_from and now < self._look_at:
            return
        self._made_from, self._look_at = made_from, now + LOOK_EVERY_S
        found, own = served(state, hosts, now), self._readable(state, own_authority(state))
        by = {host: self._readable(state, found.get(host)) or own for host in {*hosts, *found, ANY}}
        self._made = {
            host: self._as_before(host, each, now) or self._make(state, host, each, now)
            for host, each in by.items()
            if each is not None
        }

    def problems(self, state: ClusterState) -> list[str]:
        """Of certificates that people have to bring again."""
        return [
            f"{each.name}: its certificate's key is sealed with a cluster key that is not here: import it again"
            for each in certificates_of(state, Source.IMPORTED)
            if self._vault.is_lost(state, each.private_key)
        ]

    def _readable(self, state: ClusterState, certificate: Certificate | None) -> Certificate | None:
        if certificate is None or self._vault.is_lost(state, certificate.private_key):
            return None
        return certificate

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
