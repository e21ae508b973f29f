"""The server side of the join protocol (`cluster.pki.joining`), on the peer port.

- The listener treats the client as unauthenticated throughout, with the corresponding connection and rate limits.
- A token use is committed before the certificate is signed. Renewing a member's certificate needs no quorum.
"""

import asyncio
import secrets
import socket
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable
from functools import lru_cache

from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.identity.ca_controller import CaController
from swarmlet.cluster.identity.join_client import GREETING_TIMEOUT_S, REFERRALS_MAX, RESPONSE_TIMEOUT_S
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.authority import ClusterCa, parse_node_certificate
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.joining import (
    JoinGreeting,
    JoinRefused,
    JoinRequest,
    JoinResponse,
    NodeRemoved,
    find_rejoining_member,
)
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.trust_file import RECOVERY_PURPOSE
from swarmlet.cluster.transport.join_stream import JoinStream, create_join_tls_context, join_stream
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import decode, encode
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import Address, NodeId

REQUEST_BYTES_MAX = 2_048
NONCE_BYTES = 16

RequestHandler = Callable[[JoinStream, bytes, bytes, str], Awaitable[None]]
"""Serves a client that wants something else than to join, such as a release of swarmlet.

Its arguments are the stream, the request, the encoded greeting and the client's address. It must enforce its own
timeout.
"""


class JoinServer:
    """Handles join requests from new hosts and returning members."""

    def __init__(
        self,
        cluster: str,
        key: NodeKey,
        trust: TrustStore,
        authority: CaController,
        audit: AuditLog,
        address_of: Callable[[NodeId], Address | None],
    ) -> None:
        self._cluster = cluster
        self._key = key
        self._trust = trust
        self._authority = authority
        self._audit = audit
        self._address_of = address_of
        self._get_tls_context = lru_cache(maxsize=1)(create_join_tls_context)
        """Returns the TLS context for a certificate and key, cached until the certificate is renewed."""
        self._handlers_by_prefix: dict[bytes, RequestHandler] = {}

    def register(self, prefix: bytes, handler: RequestHandler) -> None:
        """Pass the requests that start with `prefix` to a handler. Raises `ValueError` if another could claim them."""
        for registered in self._handlers_by_prefix:
            if registered.startswith(prefix) or prefix.startswith(registered):
                raise ValueError(f"two handlers are registered for the requests that start with {prefix!r}")
        self._handlers_by_prefix[prefix] = handler

    async def serve(self, accepted: socket.socket, source: str) -> None:
        """Run the join protocol on an accepted connection. Raises `OSError`."""
        context = self._get_tls_context(self._trust.certificate.encode() + key_pem(self._key.signing))
        async with asyncio.timeout(GREETING_TIMEOUT_S) as deadline, join_stream(accepted, context) as stream:
            greeting = self._build_greeting()
            encoded_greeting = encode(greeting)
            stream.send(encoded_greeting)
            try:
                message = await stream.receive(REQUEST_BYTES_MAX)
            except ConnectionResetError:
                return  # the client only wanted the greeting

            if (handler := self._find_handler(message)) is not None:
                deadline.reschedule(None)  # the handler enforces its own timeout
                await handler(stream, message, encoded_greeting, source)
                deadline.reschedule(asyncio.get_running_loop().time() + GREETING_TIMEOUT_S)
                await stream.wait_closed()
                return

            try:
                request = decode(JoinRequest, message)
            except ValueError as error:
                raise ConnectionError("its request to join is malformed") from error
            deadline.reschedule(asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S)
            response = await self._handle_request(request, greeting.nonce, source)
            stream.send(encode(response))
            await stream.wait_closed()

    def _find_handler(self, message: bytes) -> RequestHandler | None:
        """Return the handler that is registered for a message. Without one, it must be a request to join."""
        for prefix, handler in self._handlers_by_prefix.items():
            if message.startswith(prefix):
                return handler
        return None

    def _build_greeting(self) -> JoinGreeting:
        """Build the first message to a client, with which the client verifies that it has reached the right cluster."""
        trusted = self._trust.current
        # A worker admits nobody, so it refers the client to the voters.
        voter_addresses: list[Address] = []
        if parse_node_certificate(self._trust.certificate).role is not NodeRole.VOTER:
            voters = (node for node in trusted.identities if trusted.role_of(node) is NodeRole.VOTER)
            voter_addresses = [address for address in map(self._address_of, voters) if address]
        return JoinGreeting(
            cluster=self._cluster,
            certificate=self._trust.certificate,
            roots=self._trust.roots,
            now=time.time(),
            nonce=secrets.token_hex(NONCE_BYTES),
            voters=tuple(voter_addresses[:REFERRALS_MAX]),
        )

    async def _handle_request(self, request: JoinRequest, nonce: str, source: str) -> JoinResponse:
        """Admit a node or refuse it, and record the outcome in the audit log."""
        try:
            request.check(nonce)
            certificate = self._sign_for_recovery(request)
            if not certificate:  # the usual case: no CA recovery applies to this node
                certificate = await self._authority.admit_node(request)
        except JoinRefused as error:
            self._audit.record("", "node.join", request.name, "denied", source=source, reason=str(error))
            return JoinResponse(problem=str(error), is_final=True, is_removed=isinstance(error, NodeRemoved))
        except (SwarmletError, TimeoutError) as error:
            return JoinResponse(problem=str(error))

        # Send a copy of this voter's trust bundle, with the new certificate and without the voter's own fields.
        node_fields = {
            "certificate": certificate,
            "former_certificate": "",
            "recovery": None,
            "is_reported_removed": False,
        }
        bundle = self._trust.bundle.model_copy(update=node_fields)
        if request.secret:  # a member that only refreshes its certificate sends no token, and is not audited
            actor = f"node:{request.name}"
            self._audit.record(actor, "node.join", request.name, "done", source=source, revision=bundle.revision)
        return JoinResponse(bundle=bundle)

    def _sign_for_recovery(self, request: JoinRequest) -> str:
        """Issue a member's certificate after `cluster ca recover`, however long ago its old one expired.

        Return an empty string if the node is not a member or no CA recovery is in progress.
        """
        recovery = self._trust.bundle.recovery
        member = find_rejoining_member(request, self._trust.current)
        if member is None or recovery is None:
            return ""
        if time.time() > recovery.until or recovery.root not in self._trust.roots:
            return ""
        private_key = self._key.unwrap(RECOVERY_PURPOSE, b64decode(recovery.wrapped_key))
        return ClusterCa(recovery.root, private_key, recovery.cross_signed).sign_node(member, time.time())
