"""The image with which `swarmlet machine` tests nodes. It needs no registry, and suits any architecture."""

import io
import re
import shutil
import subprocess
import tarfile

from swarmlet.model.image_reference import CHECK_IMAGE
from swarmlet.node.runtime.interface import ImageUnavailable

LDD_TIMEOUT_S = 30.0


def pack_busybox() -> bytes:
    """Return a tar archive with the host's busybox and its libraries, if any. Blocks; raises `ImageUnavailable`."""
    if (busybox := shutil.which("busybox")) is None:
        raise ImageUnavailable(CHECK_IMAGE, "it is made from the node's busybox: apt-get install busybox-static")
    content = io.BytesIO()
    try:
        ldd_result = subprocess.run(
            ["ldd", busybox], capture_output=True, text=True, timeout=LDD_TIMEOUT_S, check=False
        )
        with tarfile.open(fileobj=content, mode="w", dereference=True) as archive:
            archive.add(busybox, "busybox")
            # `ldd` prints each library as "NAME => PATH (0xADDRESS)".
            for library in re.findall(r"(/\S+) \(0x", ldd_result.stdout):
                archive.add(library)
    except (OSError, subprocess.SubprocessError) as error:
        raise ImageUnavailable(CHECK_IMAGE, f"{busybox} cannot be copied: {error}") from error
    return content.getvalue()
