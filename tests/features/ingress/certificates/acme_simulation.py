"""Simulated cluster state, a rate-limited ACME CA and crashing leaders, on a virtual clock."""

import asyncio
import datetime
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import count
from random import Random
from typing import Any, TypeVar

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from swarmlet.cluster.pki.host_certificates import base64_url, generate_server_key, key_pem
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.ingress.certificates.acme import CaRejectedRequest, CaUnreachable, RenewalInfo, jwk_thumbprint
from swarmlet.features.ingress.certificates.address_watch import AddressWatcher
from swarmlet.features.ingress.certificates.core.orders import AcmeAuthorization, AcmeChallengeOffer, AcmeOrderStatus
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions
from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed, DnsChallengeRecords, TxtRecord
from swarmlet.features.ingress.certificates.ordering import IDLE_INTERVAL_S, AcmeOrderManager
from swarmlet.model.certificates import CERTIFICATES, ORDERS, Certificate, CertificateOrder, Challenge, ChallengeType
from swarmlet.model.deployments import Deployment
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Put, Transaction
from swarmlet.network.certificate_hosts import select_certificates
from tests.workloads.controllers.certificates_builders import AUTHORITY, DAY_S, NOW, a_service

HOUR_S = 3600.0
DIRECTORY = AUTHORITY
FAILURES_AN_HOUR_MAX, ORDERS_IN_3_HOURS_MAX = 5, 300
"""Let's Encrypt's rate limits."""
T = TypeVar("T")
ACME, BY_DNS = AcmeOptions(DIRECTORY), AcmeOptions(DIRECTORY, "dns")
NODE_ADDRESS = "192.0.2.1"


def vault_of_only_voter(state: ClusterState) -> Vault:
    """Make a node with a new key the only voter, and return its vault. Earlier data keys are lost."""
    key = NodeKey.generate()
    voter = NodeIdentity(node=NodeId("node1"), name="node1", role=NodeRole.VOTER, keys=key.public)
    state.put(voter.key, encode(voter), state.revision + 1)
    return Vault(key)


class Killed(BaseException):
    """The leader crashed in the middle of an operation."""


class SimulatedDns:
    """The public DNS, and a provider that keeps one value for each record name."""

    def __init__(self) -> None:
        self.addresses: Callable[[str], set[str]] = lambda _name: set()
        self.aliases: dict[str, str] = {}
        self.texts: dict[str, str] = {}
        self.problem = ""
        self.is_stalled = False

    async def resolve(self, names: Sequence[str]) -> dict[str, set[str]]:
        return {name: self.addresses(name) for name in names}

    async def locate(self, name: str, value: str) -> TxtRecord:
        return TxtRecord("", self.aliases.get(name, name), value)

    async def create(self, record: TxtRecord) -> None:
        if self.problem:
            raise DnsChallengeFailed(self.problem)
        self.texts[record.name] = record.value

    async def wait_for_propagation(self, record: TxtRecord) -> None:
        while self.is_stalled:  # noqa: ASYNC110 - it outlives each leader's event loop
            await asyncio.sleep(0)

    async def delete(self, record: TxtRecord) -> None:
        self.texts.pop(record.name, None)

    def has_answer(self, host: str, answer: str) -> bool:
        name = f"_acme-challenge.{host.removeprefix('*.')}"
        return self.texts.get(self.aliases.get(name, name)) == base64_url(sha256(answer.encode()).digest())


class AcmeSimulation:
    def __init__(self, seed: int = 0) -> None:
        self.rng, self.now, self.state = Random(seed), NOW, ClusterState()
        self.vault = vault_of_only_voter(self.state)
        self.authority = SimulatedAuthority(self)
        self.dns = SimulatedDns()
        self.email = "ops@example.org"
        self.observe: Callable[[], None] = lambda: None
        """Called after every advance of the clock."""

    def route(self, *hosts: str) -> None:
        """Route all the hosts to a single service."""
        self.put(a_service(*hosts))

    def deploy(self) -> None:
        """Record a deployment that changes nothing."""
        self.put(Deployment(stack=StackName("shop"), number=self.state.revision, created_at=self.now))

    def put(self, value: StoredModel) -> None:
        self.state.put(value.key, encode(value), self.state.revision + 1)

    async def commit(self, transaction: Transaction) -> bool:
        if any(self.state.revision_of(compare.key) != compare.revision for compare in transaction.compares):
            return False
        revision = self.state.revision + 1
        for operation in transaction.operations:
            match operation:
                case Put(key, value):
                    self.state.put(key, value, revision)
                case Delete(key):
                    self.state.delete(key, revision)
        names = Counter(name for order in self.orders for name in order.names)
        assert all(number == 1 for number in names.values()), "no name is in two orders"
        return True

    @property
    def orders(self) -> list[CertificateOrder]:
        return [stored.value for stored in self.state.tables[ORDERS].objects.values()]

    @property
    def certificates(self) -> list[Certificate]:
        return [stored.value for stored in self.state.tables[CERTIFICATES].objects.values()]

    def is_served(self, host: str) -> bool:
        found = select_certificates(self.state, [host], self.now).get(host)
        return found is not None and found.valid_from <= self.now < found.expires_at


class Leader:
    """A leader whose in-memory state is lost when it crashes.

    `crash_at` selects the crash point, counted from 1 with two points per side effect (before and after). 0 never
    crashes.
    """

    def __init__(self, world: AcmeSimulation, acme: AcmeOptions = ACME, crash_at: int = 0) -> None:
        self._world, self._crash_at, self._moment = world, crash_at, 0
        self.ordering = AcmeOrderManager(
            acme,
            world.email,
            self._connect,
            DnsChallengeRecords(world.dns),
            AddressWatcher(world.dns.resolve, lambda: {NODE_ADDRESS}),
            self,
            world.vault,
            lambda: world.now,
            world.rng,
        )

    @property
    def state(self) -> ClusterState:
        return self._world.state

    async def commit(self, transaction: Transaction) -> bool:
        return await self.effect(self._world.commit(transaction))

    def _connect(self, key: EllipticCurvePrivateKey, account: str) -> "Client":
        return Client(self, self._world.authority, key, account)

    async def effect(self, doing: Coroutine[Any, Any, T]) -> T:
        """Run a side effect, possibly crashing just before it or before receiving its result."""
        self._come_to_end(doing.close)
        done = await doing
        self._come_to_end(lambda: None)
        return done

    def _come_to_end(self, last: Callable[[], None]) -> None:
        self._moment += 1
        if 0 < self._crash_at <= self._moment:
            last()
            raise Killed

    async def lead(self, for_s: float, idle_s: float = 60.0) -> None:
        """Reconcile for `for_s` seconds, advancing the clock by `idle_s` whenever there is no work."""
        until = self._world.now + for_s
        try:
            while self._world.now < until:
                wait_s = await self.ordering.reconcile()
                await asyncio.sleep(0)  # the work on DNS records runs in the background
                self._world.now += idle_s if wait_s == IDLE_INTERVAL_S else max(wait_s, 0.1)
                self._world.observe()
        finally:
            await self.ordering.close()


class Pending:
    """The CA's record of an order."""

    def __init__(self, url: str, account: str, names: Sequence[str], now: float, tokens: Iterator[str]) -> None:
        self.url, self.account, self.names, self.made_at = url, account, tuple(names), now
        self.tokens = {name: next(tokens) for name in names}
        self.proving: dict[str, float] = {}
        """Names under validation, and when each validation finishes."""
        self.proved: dict[str, str] = {}
        """Names whose validation has finished, with the error (empty on success)."""
        self.pem = b""

    @property
    def status(self) -> str:
        if self.pem:
            return "valid"
        if any(self.proved.values()):
            return "invalid"
        return "ready" if self.proved.keys() == set(self.names) else "pending"


class SimulatedAuthority:
    def __init__(self, world: AcmeSimulation) -> None:
        self._world, self._numbers = world, count(1)
        self._tokens = (f"token{number}" for number in count(1))
        self._key, self._name = generate_server_key(), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Simulated")])
        self.accounts: dict[bytes, str] = {}
        self.orders: dict[str, Pending] = {}
        self.issued: list[tuple[str, ...]] = []
        self.failures: list[tuple[float, str]] = []
        self.methods: list[ChallengeType] = []
        """The types of all validated challenges."""
        self.limited = 0
        """Number of orders rejected by a rate limit."""
        self.is_down, self.reuses_orders, self.life_s = False, True, 90 * DAY_S
        self.finds: Callable[[str], bool] = lambda _name: True
        """Whether the CA's validation request for a name reaches a cluster node."""
        self.window: tuple[float, float] | None = None
        self.is_renewal_info_down = False
        self.forbidden_name = ""
        self.contact = ""

    def set_contact(self, email: str) -> None:
        if email.endswith(".ogr"):
            raise CaRejectedRequest("invalidContact", "contact email has invalid domain", {}, 0.0)
        self.contact = email

    @property
    def open_orders(self) -> list[Pending]:
        return [order for order in self.orders.values() if order.status in ("pending", "ready")]

    def reached(self) -> None:
        self._world.now += 0.2
        if self.is_down:
            raise CaUnreachable("no route to host")

    def order(self, account: str, names: Sequence[str]) -> Pending:
        now = self._world.now
        made_lately = sum(order.made_at > now - 3 * HOUR_S for order in self.orders.values())
        if min(map(self._count_tokens, names)) < 1 or made_lately >= ORDERS_IN_3_HOURS_MAX:
            self.limited += 1
            raise CaRejectedRequest("rateLimited", "too many failures or new orders", {}, HOUR_S)
        # Like Let's Encrypt, it names no subproblem in these two cases.
        if self.forbidden_name in names:
            raise CaRejectedRequest("rejectedIdentifier", "a name is forbidden by policy", {}, 0.0)
        if any(not name.startswith("*.") and f"*.{name.partition('.')[2]}" in names for name in names):
            raise CaRejectedRequest("malformed", "a name is redundant with a wildcard in the same request", {}, 0.0)
        same = (order for order in self.open_orders if order.names == tuple(names) and order.account == account)
        if self.reuses_orders and (found := next(same, None)):
            return found
        created = Pending(f"order{next(self._numbers)}", account, names, now, self._tokens)
        self.orders[created.url] = created
        return created

    def _count_tokens(self, name: str) -> float:
        """Return how many more failed validations of a name Let's Encrypt's token bucket allows now."""
        tokens, counted_at = float(FAILURES_AN_HOUR_MAX), 0.0
        failure_times = [at for at, failed_name in self.failures if failed_name == name]
        for at in (*failure_times, self._world.now):
            tokens = min(FAILURES_AN_HOUR_MAX, tokens + (at - counted_at) / HOUR_S * FAILURES_AN_HOUR_MAX) - 1
            counted_at = at
        return tokens + 1

    def look(self, order: Pending, thumbprint: str) -> None:
        """Finish the validations that are due."""
        for name, at in list(order.proving.items()):
            if at <= self._world.now:
                del order.proving[name]
                token = order.tokens[name]
                challenge = next((answered for answered in self._answered() if answered.token == token), None)
                is_proved = (
                    challenge is not None and challenge.answer == f"{token}.{thumbprint}" and self._sees(challenge)
                )
                order.proved[name] = "" if is_proved else "the answer is wrong"
                if not is_proved:
                    self.failures.append((self._world.now, name))

    def _sees(self, challenge: Challenge) -> bool:
        self.methods.append(challenge.method)
        if challenge.method is ChallengeType.DNS:
            return self._world.dns.has_answer(challenge.name, challenge.answer)
        return self.finds(challenge.name)

    def _answered(self) -> list[Challenge]:
        return [challenge for order in self._world.orders for challenge in order.challenges]

    def issue(self, order: Pending, signing_request: bytes) -> None:
        request = x509.load_der_x509_csr(signing_request)
        named = request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert tuple(named.get_values_for_type(x509.DNSName)) == order.names
        begins = datetime.datetime.fromtimestamp(self._world.now, datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(self._name)
            .public_key(request.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(begins + datetime.timedelta(seconds=self.life_s))
            .add_extension(named, True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False)
            .sign(self._key, SHA256())
        )
        order.pem = certificate.public_bytes(Encoding.PEM)
        self.issued.append(order.names)


class Client:
    """Simulated replacement for `AcmeClient`."""

    def __init__(
        self, leader: Leader, authority: SimulatedAuthority, key: EllipticCurvePrivateKey, account: str
    ) -> None:
        self._leader, self._authority, self._key, self._account = leader, authority, key, account

    async def register(self, email: str) -> str:
        return await self._leader.effect(self._register(email))

    async def update_contact(self, email: str) -> None:
        self._authority.reached()
        self._authority.set_contact(email)

    async def create_order(self, names: Sequence[str], replaces: str) -> AcmeOrderStatus:
        return await self._leader.effect(self._order(names))

    async def fetch_order(self, url: str) -> AcmeOrderStatus:
        return await self._leader.effect(self._look(url))

    async def validate_challenge(self, url: str) -> None:
        return await self._leader.effect(self._prove(url))

    async def finalize_order(self, url: str, signing_request: bytes) -> None:
        return await self._leader.effect(self._finish(url, signing_request))

    async def download_certificate(self, url: str) -> bytes:
        return await self._leader.effect(self._take(url))

    async def fetch_renewal_info(self, certificate: str) -> RenewalInfo | None:
        self._authority.reached()
        if self._authority.is_renewal_info_down:
            raise CaUnreachable("it returned status 503")
        return RenewalInfo(self._authority.window, HOUR_S) if self._authority.window else None

    async def close(self) -> None:
        return

    async def _register(self, email: str) -> str:
        self._authority.reached()
        self._authority.set_contact(email)
        created = f"account{len(self._authority.accounts)}"
        self._account = self._authority.accounts.setdefault(key_pem(self._key), created)
        return self._account

    async def _order(self, names: Sequence[str]) -> AcmeOrderStatus:
        self._authority.reached()
        if self._account not in self._authority.accounts.values():
            raise CaRejectedRequest("accountDoesNotExist", "who is that", {}, 0.0)
        return AcmeOrderStatus(self._authority.order(self._account, names).url, "pending")

    async def _look(self, url: str) -> AcmeOrderStatus:
        self._authority.reached()
        order = self._authority.orders[url]
        self._authority.look(order, jwk_thumbprint(self._key))
        return AcmeOrderStatus(
            url, order.status, tuple(self._question(order, name) for name in order.names), url, url, retry_after_s=1.0
        )

    def _question(self, order: Pending, name: str) -> AcmeAuthorization:
        problem = order.proved.get(name)
        status = "pending" if problem is None else "invalid" if problem else "valid"
        offers = tuple(
            AcmeChallengeOffer(method, f"{order.url} {name}", order.tokens[name], status == "pending")
            for method in ChallengeType
        )
        return AcmeAuthorization(name, status, offers, problem or "")

    async def _prove(self, url: str) -> None:
        self._authority.reached()
        order, _, name = url.partition(" ")
        self._authority.orders[order].proving.setdefault(name, self._authority._world.now + 3.0)

    async def _finish(self, url: str, signing_request: bytes) -> None:
        self._authority.reached()
        assert self._authority.orders[url].status == "ready"
        self._authority.issue(self._authority.orders[url], signing_request)

    async def _take(self, url: str) -> bytes:
        self._authority.reached()
        return self._authority.orders[url].pem


def run(
    world: AcmeSimulation, *lives: int, for_s: float = DAY_S, idle_s: float = 60.0, acme: AcmeOptions = ACME
) -> None:
    """Run one leader per crash point in `lives`, then a final leader that does not crash."""

    async def reign() -> None:
        for crash_at in lives:
            with suppress(Killed):
                await Leader(world, acme, crash_at).lead(for_s, idle_s)
        await Leader(world, acme).lead(for_s, idle_s)

    asyncio.run(reign())
