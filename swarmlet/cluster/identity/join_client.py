"""The client side of the join protocol (`cluster.pki.joining`), for new hosts and for members that lost contact.

The token's secret is sent only to a voter of the token's cluster. A worker refers the client to the voters.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from swarmlet.cluster.pki.authority import NodeCertificate, fingerprint
from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
from swarmlet.cluster.pki.joining import (
    JoinGreeting,
    JoinRefused,
    JoinRequest,
    JoinResponse,
    NodeRemoved,
    verify_join_greeting,
)
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.transport.errors import describe_os_error
from swarmlet.cluster.transport.join_stream import JoinStream, create_join_tls_context, join_stream
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import decode, encode
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import API_PORT, PEER_PORT, Address, NodeId

GREETING_TIMEOUT_S = 3.0
RESPONSE_TIMEOUT_S = 10.0
GREETING_BYTES_MAX = 64 * 1024
RESPONSE_BYTES_MAX = 8 * 1024 * 1024
REFERRALS_MAX = 7
"""Maximum number of extra addresses to try. A worker cannot admit nodes, so it refers the client to voters."""
T = TypeVar("T")


class JoinUnanswered(SwarmletError):
    """No voter accepted or refused the join. Retrying may help."""


class JoinClient:
    """A client that tries a list of addresses until a voter answers its join request."""

    def __init__(self, addresses: Sequence[Address], anchor: ParsedJoinToken | TrustBundle) -> None:
        """Create a client that authenticates the cluster with `anchor`, a join token or a trust bundle."""
        self._addresses = list(dict.fromkeys(addresses))
        self._anchor = anchor
        self._addresses_max = len(self._addresses) + REFERRALS_MAX
        self.voters: dict[NodeId, Address] = {}
        """The voters that sent a valid greeting."""

    async def cluster_name(self) -> str:
        """Fetch the cluster's name from a voter. Raises `JoinRefused` or `JoinUnanswered`."""
        return await self._try_addresses(self._fetch_cluster_name_from)

    async def join(self, cluster: str, request: JoinRequest, key: NodeKey) -> TrustBundle:
        """Send a join request and return the trust bundle. Raises `JoinRefused` or `JoinUnanswered`."""
        return await self._try_addresses(partial(self._join_through, cluster, request, key))

    async def _try_addresses(self, attempt: Callable[[Address], Awaitable[T]]) -> T:
        """Call `attempt` with each address until one succeeds, and return its result.

        If all fail, an explicit refusal is raised in preference to the connection errors.
        """
        refusals = []
        failures = []
        for address in self._addresses:  # referrals extend the list during iteration
            try:
                return await attempt(address)
            except NodeRemoved:
                raise  # a removal is final, so no other address is tried
            except JoinRefused as error:
                refusals.append(f"{address}: {error}")
            except TimeoutError:
                failures.append(f"{address}: timed out{_port_advice(address)}")
            except OSError as error:
                failures.append(f"{address}: {describe_os_error(error)}{_port_advice(address)}")
            except JoinUnanswered as error:
                failures.append(f"{address}: {error}")
            except ValueError:
                failures.append(f"{address}: its response is malformed")
        if refusals:
            raise JoinRefused(refusals[0])
        raise JoinUnanswered(f"no voter responded ({'; '.join(failures)})")

    async def _fetch_cluster_name_from(self, address: Address) -> str:
        async with self._connect_to_voter(address) as (_, greeting):
            return greeting.cluster

    async def _join_through(self, cluster: str, request: JoinRequest, key: NodeKey, address: Address) -> TrustBundle:
        """Send the signed join request to the voter at `address`, and return the trust bundle from its response."""
        async with self._connect_to_voter(address) as (stream, greeting):
            if greeting.cluster != cluster:
                raise JoinRefused(f'its cluster has another name: set cluster = "{greeting.cluster}"')
            stream.send(encode(request.sign_with(key, greeting.nonce)))
            response = decode(JoinResponse, await stream.receive(RESPONSE_BYTES_MAX))

        if response.is_removed:
            raise NodeRemoved(response.problem)
        if response.bundle is None:
            if response.is_final:
                raise JoinRefused(response.problem)
            raise JoinUnanswered(response.problem)
        return response.bundle

    @asynccontextmanager
    async def _connect_to_voter(self, address: Address) -> AsyncIterator[tuple[JoinStream, JoinGreeting]]:
        """Connect to an address and verify its greeting. Raises `JoinUnanswered` if the server is not a voter."""
        async with (
            asyncio.timeout(GREETING_TIMEOUT_S) as deadline,
            join_stream(address, create_join_tls_context()) as stream,
        ):
            if stream.is_other_protocol:
                raise JoinUnanswered(f"it does not accept joins{_port_advice(address, speaks_tls=True)}")
            tls_key = stream.server_key
            greeting = decode(JoinGreeting, await stream.receive(GREETING_BYTES_MAX))
            certificate = self._verify_greeting(greeting, tls_key)

            # Only a voter can admit a node. A worker names voters to try instead.
            if certificate.role is not NodeRole.VOTER:
                referred = [voter for voter in greeting.voters if voter not in self._addresses]
                free_slots = self._addresses_max - len(self._addresses)
                self._addresses += referred[:free_slots]
                raise JoinUnanswered(f"{certificate.name} is not a voter")

            self.voters[certificate.node] = address
            # The timeout also covers the caller's block, which gets more time than the greeting.
            deadline.reschedule(asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S)
            yield stream, greeting

    def _verify_greeting(self, greeting: JoinGreeting, tls_key: str) -> NodeCertificate:
        """Check that the server belongs to the expected cluster, and return its certificate. Raises `JoinRefused`."""
        anchor = self._anchor
        if isinstance(anchor, ParsedJoinToken):
            # A new host trusts only the root CA whose hash is in its join token.
            roots = [root for root in greeting.roots if fingerprint(root) == anchor.root_hash]
            return verify_join_greeting(greeting, tls_key, roots, time.time())

        # A returning member checks the server against the roots and node keys in its saved trust bundle.
        certificate = verify_join_greeting(greeting, tls_key, anchor.roots, time.time())
        identity = anchor.trusted_nodes.identities.get(certificate.node)
        if identity is not None and (identity.is_removed or identity.keys.signing != tls_key):
            raise JoinRefused(f"{certificate.name} was removed from the cluster, or has a different key")

        is_known_voter = anchor.trusted_nodes.role_of(certificate.node) is NodeRole.VOTER
        if not is_known_voter and anchor.trusted_nodes.has_exposed_root(anchor.roots):
            # A former voter knows a trusted root's key and could have forged this certificate. Treat the server as a
            # worker, because a voter's response would replace this node's whole trust bundle.
            return replace(certificate, role=NodeRole.NODE)
        return certificate


def _port_advice(address: Address, *, speaks_tls: bool = False) -> str:
    """Return a hint if the address looks like the API port.

    The default API port gets the hint even if nothing answered there, since the API may listen only on loopback. Any
    other port, except the default peer port, gets it if a TLS server of another protocol answered (`speaks_tls`).
    """
    if address.port == API_PORT or (speaks_tls and address.port != PEER_PORT):
        suggestion = (
            f"{Address(address.host, PEER_PORT)}, or the address that `swarmlet cluster join-token create` prints"
        )
        return f"; that looks like the API port, but joining uses the peer port: use {suggestion}"
    return ""
