"""Encode bundles, the project files that a deploy sends for services to mount, as encrypted chunks.

The formats are in `model.bundles`. Everything that is decoded here comes from a deployer, and is untrusted.

A chunk is compressed, then encrypted with a key that is derived from its content and the path's salt. Equal content
therefore gives an equal blob, while the blob's digest confirms nothing to someone who guesses the content.
"""

import asyncio
import hmac
import zlib
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.bundles import BUNDLE_DEPTH_MAX, DIRECTORY, FILE, BundleIndex, Chunk, Listing
from swarmlet.model.quantities import format_size

if TYPE_CHECKING:
    from swarmlet.features.images.distribution.distributor import Distributor

CHUNK_BYTES_MAX = 4 << 20
LISTING_BYTES_MAX = 2 * CHUNK_BYTES_MAX
COMPRESSION_LEVEL = 3
NONCE = bytes(12)
"""A key encrypts only one plaintext, so the nonce may be constant."""


class InvalidBundle(SwarmletError):
    """A bundle is damaged, or is not what its deploy declared."""


def encrypt_chunk(salt: str, content: bytes) -> tuple[bytes, str]:
    """Return the blob for up to `CHUNK_BYTES_MAX` of content, and its key.

    This is convergent encryption: the key is derived from the content, so an unchanged chunk gives the same blob and
    need not be uploaded again. Different content gets a different key, which makes the constant nonce safe.
    """
    compressed = zlib.compress(content, COMPRESSION_LEVEL)
    key = hmac.digest(bytes.fromhex(salt), compressed, "sha256")
    return AESGCM(key).encrypt(NONCE, compressed, None), key.hex()


def decrypt_chunk(chunk: Chunk, blob: bytes) -> bytes:
    """Return a chunk's content. Raises `InvalidBundle`."""
    decompressor = zlib.decompressobj()
    try:
        content = decompressor.decompress(AESGCM(bytes.fromhex(chunk.key)).decrypt(NONCE, blob, None), CHUNK_BYTES_MAX)
    except (InvalidTag, zlib.error):
        raise InvalidBundle("a part of it is damaged") from None
    if not decompressor.eof:
        raise InvalidBundle(f"a part of it expands to more than {format_size(CHUNK_BYTES_MAX)}")
    return content


def decode_listing(encoded: bytes, disk_bytes_max: int) -> Listing:
    """Return a listing after checking that it is a tree within the limits. Raises `InvalidBundle`."""
    try:
        listing = msgspec.msgpack.decode(encoded, type=Listing)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidBundle(f"its list of files is damaged ({str(error)[:100]})") from None

    # The first entry must be the root directory, whose path is "". An entry's "signature" is not cryptographic: it is a
    # short text that tells the entry's kind, such as a directory.
    root, *other_entries = listing.entries
    if root.path != "" or root.signature != DIRECTORY:
        raise InvalidBundle("its root is not a directory")
    signatures = {root.path: root.signature}

    # Each entry must be new and lie in a listed directory, so that none is written through a link.
    for entry in other_entries:
        parts = entry.path.split("/")
        is_safe_path = {"", ".", ".."}.isdisjoint(parts) and "\0" not in entry.path and len(parts) <= BUNDLE_DEPTH_MAX
        is_new_child = entry.path not in signatures and signatures.get("/".join(parts[:-1])) == DIRECTORY
        if not (is_safe_path and is_new_child):
            raise InvalidBundle(f"it has the invalid entry {quote_for_message(entry.path)}")
        signatures[entry.path] = entry.signature

    if sum(entry.disk_bytes for entry in listing.entries) > disk_bytes_max:
        raise InvalidBundle("it expands to more than its deploy declared")
    return listing


def split_contents(listing: Listing, contents: bytes) -> dict[str, bytes]:
    """Split the concatenated contents of a small bundle's files, and return them by path."""
    files = {}
    offset = 0
    for entry in listing.entries:
        if entry.signature.startswith(FILE):
            files[entry.path] = contents[offset : offset + entry.size_bytes]
        offset += entry.size_bytes
    return files


class BundleReader:
    """Reads bundles on a node. Its methods raise `InvalidBundle` or `BlobError`."""

    def __init__(self, distributor: "Distributor") -> None:
        self._distributor = distributor

    async def read_listing(self, index: BundleIndex) -> Listing:
        """Return a bundle's checked listing."""
        encoded = b"".join([content async for content in self._read(index.repository, index.listing)])
        return await asyncio.to_thread(decode_listing, encoded, index.disk_bytes)

    async def read_contents(self, index: BundleIndex) -> AsyncIterator[bytes]:
        """Yield the contents of a bundle's files, fetching each chunk only when it is needed."""
        remaining_bytes = index.disk_bytes
        async for content in self._read(index.repository, index.contents):
            remaining_bytes -= len(content)
            if remaining_bytes < 0:
                raise InvalidBundle("it expands to more than its deploy declared")
            yield content

    async def _read(self, repository: str, chunks: Iterable[Chunk]) -> AsyncIterator[bytes]:
        """Fetch and decrypt chunks one at a time."""
        for chunk in chunks:
            blob_bytes_max = 2 * CHUNK_BYTES_MAX  # incompressible content grows a little when compressed and encrypted
            blob = await self._distributor.read_bytes(repository, chunk.digest, blob_bytes_max)
            yield await asyncio.to_thread(decrypt_chunk, chunk, blob)
