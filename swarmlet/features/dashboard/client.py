"""Dashboard links, and a local tunnel for nodes that a browser cannot reach or whose certificate it does not trust.

Every local user and web page can connect to the tunnel. Each connection therefore first makes the agent drop its
identity (root's on the Unix socket, or the client certificate), and only then carries the browser's bytes.
"""

import asyncio
import http.client
import socket
from collections.abc import Callable
from contextlib import closing, suppress

from swarmlet._util.task_scope import TaskScope
from swarmlet.api.endpoint import TIMEOUT_S
from swarmlet.client.blocking import ApiClient
from swarmlet.client.calls import build_request, parse_reply
from swarmlet.client.failover import ApiAddress
from swarmlet.features.access.schema.credentials import TUNNEL_PATH, DashboardLink
from swarmlet.features.dashboard.endpoints import CREATE_DASHBOARD_LINK

CONNECTIONS_MAX = 64
CHUNK_BYTES = 64 * 1024
DROP_IDENTITY = f"POST {TUNNEL_PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n".encode()


class DashboardClient(ApiClient):
    """An API client that gives a browser access to a node's dashboard."""

    def create_link(self) -> tuple[ApiAddress, DashboardLink]:
        """Create a login link at the first node that responds, and return that node's address with it."""
        address, content = self.send(build_request(CREATE_DASHBOARD_LINK))
        return ApiAddress.parse(address), parse_reply(CREATE_DASHBOARD_LINK, content, address)

    def find_direct_url(self, address: ApiAddress, link: DashboardLink) -> str | None:
        """Return the URL at which a local browser reaches the node, or None if it needs a tunnel."""
        if address.socket_path is not None:
            return link.local_url
        if address.ssh is not None or (self._uses_tls(address) and not self._tls.uses_system_roots):
            return None
        host = f"[{address.host}]" if ":" in address.host else address.host
        return f"{'https' if self._uses_tls(address) else 'http'}://{host}:{address.port}"

    async def serve_tunnel(self, listener: socket.socket, address: ApiAddress, report: Callable[[str], None]) -> None:
        """Forward a listener's connections to the node until cancelled. `report` receives connection errors."""
        scope = TaskScope("dashboard tunnel")

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if len(scope) < CONNECTIONS_MAX:
                scope.spawn(forward(reader, writer)).add_done_callback(lambda _: writer.close())
            else:
                writer.close()

        async def forward(from_browser: asyncio.StreamReader, to_browser: asyncio.StreamWriter) -> None:
            try:
                from_node, to_node = await self._connect(address)
                with closing(to_node):
                    # Any local user can reach the tunnel, so the agent must first stop treating this connection as
                    # authenticated by the CLI's uid or client certificate.
                    to_node.write(DROP_IDENTITY)
                    head = await asyncio.wait_for(from_node.readuntil(b"\r\n\r\n"), TIMEOUT_S)
                    if not head.startswith(b"HTTP/1.1 204 "):
                        raise ConnectionError("the agent refused the tunnel")
                    await asyncio.gather(_copy(from_browser, to_node), _copy(from_node, to_browser))
            except (OSError, EOFError, http.client.HTTPException) as error:
                report(f"{address.text}: {str(error) or 'no response'}")

        try:
            with closing(await asyncio.start_server(accept, sock=listener)):
                await asyncio.Event().wait()  # never set: serve until cancelled
        finally:
            await scope.close()

    async def _connect(self, address: ApiAddress) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a raw connection to a node's API: through SSH, a Unix socket, or TCP with or without TLS."""
        if address.ssh is not None:
            return await asyncio.open_connection(sock=await asyncio.to_thread(address.ssh.connect))
        async with asyncio.timeout(TIMEOUT_S):
            if address.socket_path is not None:
                return await asyncio.open_unix_connection(address.socket_path)
            # `create_link` has cached the context, so this does not block.
            context = self._tls.context(address.host, address.port, TIMEOUT_S) if self._uses_tls(address) else None
            return await asyncio.open_connection(address.host, address.port, ssl=context)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy until either side closes. Closing the writer also ends the copy in the other direction."""
    with closing(writer), suppress(OSError):
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
