"""The TUN device by which probes enter and leave the kernel, as a container's packets do by its bridge.

It lasts as long as it is open, and one process at a time can have it. So it also is the lock on the host's links: a
successor touches nothing until the process before it has let go. Source: Linux, Documentation/networking/tuntap.rst.
"""

import asyncio
import errno
import fcntl
import os
import struct
from collections.abc import Callable
from contextlib import suppress

from swarmlet.network.host.privileges import OWN_TUN, TUN

TUNSETIFF, TUNGETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x800454D2, 0x1, 0x1000
IFREQ = struct.Struct("16sH22x")
READ_AT_ONCE, READ_BYTES = 64, 128
"""The rest of a probe is padding."""


class ProbeDevice:
    def __init__(self, name: str, take: Callable[[bytes], None]) -> None:
        self._name, self._take = name, take
        self._descriptor: int | None = None

    async def acquire(self) -> bool:
        """False while another process has it. One that somebody has deleted is made anew. Raises `OSError`."""
        if self._descriptor is not None:
            with suppress(OSError):
                await asyncio.to_thread(fcntl.ioctl, self._descriptor, TUNGETIFF, bytes(IFREQ.size))
                return True
            await self.release()
        descriptor = os.open(OWN_TUN if OWN_TUN.is_char_device() else TUN, os.O_RDWR | os.O_NONBLOCK)
        try:
            request = IFREQ.pack(self._name.encode(), IFF_TUN | IFF_NO_PI)
            await asyncio.to_thread(fcntl.ioctl, descriptor, TUNSETIFF, request)
        except OSError as error:
            os.close(descriptor)
            if error.errno == errno.EBUSY:
                return False
            raise
        self._descriptor = descriptor
        asyncio.get_running_loop().add_reader(descriptor, self._read, descriptor)
        return True

    async def release(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            asyncio.get_running_loop().remove_reader(descriptor)
            await asyncio.to_thread(os.close, descriptor)  # which waits until the device is gone

    def send(self, packet: bytes) -> None:
        if self._descriptor is not None:
            with suppress(OSError):  # the device is down or gone: the probe is lost, and its link closes
                os.write(self._descriptor, packet)

    def _read(self, descriptor: int) -> None:
        for _ in range(READ_AT_ONCE):
            try:
                packet = os.read(descriptor, READ_BYTES)
            except BlockingIOError:
                return
            except OSError:  # deleted
                asyncio.get_running_loop().remove_reader(descriptor)
                return
            self._take(packet)
