"""Remember which image signatures this host has verified, independently of admission.

A cached image proves nothing, so its signature is verified once. A marker file then lets tasks start from that digest
while the registry is down.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.errors import SwarmletError
from swarmlet.model.image_reference import ImageReference
from swarmlet.node.runtime.interface import ImageUnavailable

MARKERS_MAX = 1_000
VERIFY_TIMEOUT_S = 60.0


async def verify_once(
    name: str, key_pem: str, verify: Callable[[ImageReference, str], Awaitable[None]], markers_dir: Path
) -> None:
    """Verify that an image is signed by `key_pem`, unless this host has done so before. Raises `ImageUnavailable`."""
    image = ImageReference.parse(name)
    if image is None or not image.registry or not image.digest:
        raise ImageUnavailable(name, "a signed image needs a registry and a digest")
    marker = markers_dir / hashlib.sha256(f"{name} {key_pem}".encode()).hexdigest()
    try:
        if not await asyncio.to_thread(strict_paths.exists, marker):
            async with asyncio.timeout(VERIFY_TIMEOUT_S):
                await verify(image, key_pem)
            await asyncio.to_thread(_write_marker, marker)
    except TimeoutError:
        raise ImageUnavailable(name, f"its signature was not verified within {VERIFY_TIMEOUT_S:g} s") from None
    except (SwarmletError, OSError) as error:
        raise ImageUnavailable(name, f"this node could not verify its signature: {error}") from None


def _write_marker(marker: Path) -> None:
    """Create a marker file, and delete the oldest markers beyond `MARKERS_MAX`."""
    marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    marker.touch(mode=0o600)
    oldest_first = sorted(marker.parent.iterdir(), key=lambda path: path.stat().st_mtime)
    for old in oldest_first[:-MARKERS_MAX]:
        old.unlink(missing_ok=True)
