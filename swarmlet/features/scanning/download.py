"""Download grype's database from a server with the layout of Anchore's: `URL/v6/latest.json` names the archive."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from urllib.parse import urljoin

import aiohttp
import msgspec
from yarl import URL

from swarmlet.errors import SwarmletError
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.scanning.artifacts import DATABASE_REPOSITORY
from swarmlet.features.scanning.tools import ScanFailed
from swarmlet.model.images import ImageBlob
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import HttpClient, open_client, read_body, translate_errors
from swarmlet.outbound.rules import OutboundRules

TIMEOUT_S = 3600.0
STALL_S = 30.0
LISTING_BYTES_MAX = 64 << 10
ARCHIVE_BYTES_MAX = 4 << 30


class _Listing(msgspec.Struct):
    built: datetime
    path: str
    checksum: str


async def download_database(
    outbound: OutboundRules, distributor: Distributor, base_url: str, newer_than: float
) -> ImageBlob | None:
    """Store the server's latest archive in the registry, or return None if it is not newer. Raises `ScanFailed`.

    `newer_than` is the Unix time at which the current database was built.
    """
    url = f"{base_url.rstrip('/')}/v6/latest.json"
    try:
        async with open_client(outbound.trust_configured_url(base_url), STALL_S) as client:
            async with _open_file(client, url) as response:
                content = await read_body(response, LISTING_BYTES_MAX)
            listing = msgspec.json.decode(content, type=_Listing)
            if int(listing.built.timestamp()) <= newer_than:
                return None
            if not listing.checksum.startswith("sha256:"):
                raise ScanFailed("it has no SHA-256 checksum")
            # The prefix keeps a colon in the file's name from being read as a scheme.
            url = urljoin(url, f"./{listing.path}")
            async with _open_file(client, url) as response:
                upload = distributor.start_upload(DATABASE_REPOSITORY)
                try:
                    await upload.append(response.content.iter_any(), ARCHIVE_BYTES_MAX)
                    return await distributor.finish_upload(upload, listing.checksum)
                finally:
                    await upload.discard()
    except RequestFailed as error:
        raise ScanFailed(str(error)) from error
    except (OSError, msgspec.DecodeError, SwarmletError) as error:
        raise ScanFailed(f"{url}: {error}") from error


@asynccontextmanager
async def _open_file(client: HttpClient, url: str) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send a GET request, following redirects, and yield the response. Raises `RequestFailed`."""
    with translate_errors(url):
        async with asyncio.timeout(TIMEOUT_S), await client.get_following_redirects(URL(url)) as response:
            if not response.ok:
                raise RequestFailed(url, f"HTTP status {response.status}")
            yield response
