"""Serves release archives on the peer port to hosts that hold a valid join token. `setup.sh` has the client.

1. The server sends the join protocol's greeting, which contains a nonce.
2. The host sends `release TOKEN_ID DIGEST OFFSET PROOF`. The proof is an HMAC of the greeting, keyed with the
   hash of the token's secret. It cannot be used to join, so the host need not authenticate the server.
3. The server sends `ok`, `busy` or the reason for a refusal.
4. The server sends the archive in chunks, and the host acknowledges each with an empty message.

A download does not spend the token. Its connection stays in the listener's pool for unauthenticated clients, where new
connections may evict it, so it cannot starve joins or peers. The host then resumes.
"""

import asyncio
import hmac
import re
from contextlib import aclosing

from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.pki.join_tokens import token_rejection_reason
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.transport.join_stream import JoinStream
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.queries import is_linked
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.authority import JOIN_TOKENS
from swarmlet.model.releases.archives import RELEASE_REPOSITORY

DOWNLOADS_MAX = 8
CHUNK_TIMEOUT_S = 30.0
DOWNLOAD_TIMEOUT_S = 300.0
REQUEST_PREFIX = b"release "
REQUEST = re.compile(r"release ([0-9a-f]{12}) ([0-9a-f]{64}) ([0-9]{1,10}) ([0-9a-f]{64})")
"""Matches `release TOKEN_ID DIGEST OFFSET PROOF`."""


class ReleaseDownloads:
    """Sends release archives to hosts that are about to join."""

    def __init__(self, distributor: Distributor, audit: AuditLog) -> None:
        self._distributor = distributor
        self._audit = audit
        self._slots = asyncio.Semaphore(DOWNLOADS_MAX)
        self.counters = {"completed": 0, "refused": 0, "busy": 0}

    async def serve(self, stream: JoinStream, request: bytes, greeting: bytes, source: str) -> None:
        """Respond to a download request. Raises `OSError`."""
        match = REQUEST.fullmatch(request.decode("latin-1"))
        if match is None:
            raise ConnectionError("its request for a release is malformed")
        token_id, digest, offset, proof = match.groups()

        refusal = self._find_refusal(token_id, digest, greeting, proof)
        # Without a free slot the host is told that this node is busy, rather than kept waiting.
        if refusal or self._slots.locked():
            self.counters["refused" if refusal else "busy"] += 1
            stream.send((refusal or "busy").encode())
            return

        async with self._slots, asyncio.timeout(DOWNLOAD_TIMEOUT_S):
            stream.send(b"ok")
            try:
                async with aclosing(
                    self._distributor.read(RELEASE_REPOSITORY, f"sha256:{digest}", int(offset))
                ) as parts:
                    async for chunk in parts:
                        stream.send(chunk)
                        async with asyncio.timeout(CHUNK_TIMEOUT_S):
                            await stream.receive(0)  # the host's empty acknowledgement
            except SwarmletError as error:
                raise ConnectionError(f"the release cannot be read: {error}") from error

        self.counters["completed"] += 1
        self._audit.record(f"join-token:{token_id}", "release.download", digest, "done", source=source)

    def _find_refusal(self, token_id: str, digest: str, greeting: bytes, proof: str) -> str:
        """Return why a download is refused, or "" if the host has proved a valid join token and the release exists."""
        state = self._distributor.calls.state
        token = state.tables[JOIN_TOKENS].objects.get(token_id)
        if token is None:
            return "the token is unknown"
        # The greeting contains a nonce, so a proof is valid only on this connection.
        expected_proof = hmac.new(token.value.secret_hash.encode(), greeting, "sha256").hexdigest()
        if not hmac.compare_digest(proof, expected_proof):
            return "the token is unknown"  # the same answer as above, which does not reveal that the ID exists

        now = self._distributor.calls.clocks.now()
        if reason := token_rejection_reason(token.value, state, TrustedNodes.from_state(state), now):
            return f"the token is {reason}"
        if not is_linked(state, RELEASE_REPOSITORY, f"sha256:{digest}"):
            return "the cluster no longer has the release"
        return ""
