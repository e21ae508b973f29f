"""The btrfs calls that each round of replication makes. Starting the `btrfs` program takes longer than any of them.

The numbers and layouts are those of linux/btrfs.h. All functions raise `OSError`.
"""

import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SUBVOLUME_INODE = 256
"""The inode number of the root directory of every btrfs subvolume."""
BTRFS_IOC_SNAP_CREATE_V2 = 0x50009417
BTRFS_IOC_SNAP_DESTROY = 0x5000940F
BTRFS_IOC_GET_SUBVOL_INFO = 0x81F8943C
BTRFS_IOC_GET_SUBVOL_ROOTREF = 0xD000943D
BTRFS_SUBVOL_RDONLY = 2
BTRFS_ROOT_SUBVOL_RDONLY = 1
_SNAPSHOT_ARGUMENTS = struct.Struct("q8xQ32x4040s")
"""`fd`, `flags` and `name` of `btrfs_ioctl_vol_args_v2`."""
_DESTROY_ARGUMENTS = struct.Struct("8x4088s")
"""`name` of `btrfs_ioctl_vol_args`."""
_INFO = struct.Struct("288xQ32x16s160x")
"""`flags` and `received_uuid` of `btrfs_ioctl_get_subvol_info_args`."""
_REFERENCES = struct.Struct("4088xB7x")
"""`num_items` of `btrfs_ioctl_get_subvol_rootref_args`."""


@contextmanager
def open_directory(path: Path) -> Iterator[int]:
    """Yield the descriptor of a directory that is no symbolic link."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def create_snapshot(source: Path, snapshot: Path, *, is_writable: bool) -> None:
    """Take a snapshot of a subvolume, and commit it to disk."""
    flags = 0 if is_writable else BTRFS_SUBVOL_RDONLY
    with open_directory(source) as source_descriptor, open_directory(snapshot.parent) as parent:
        arguments = _SNAPSHOT_ARGUMENTS.pack(source_descriptor, flags, os.fsencode(snapshot.name))
        fcntl.ioctl(parent, BTRFS_IOC_SNAP_CREATE_V2, bytearray(arguments))


def delete_subvolume(path: Path) -> None:
    """Delete a subvolume that has no nested ones. The kernel frees its space later."""
    with open_directory(path.parent) as parent:
        fcntl.ioctl(parent, BTRFS_IOC_SNAP_DESTROY, bytearray(_DESTROY_ARGUMENTS.pack(os.fsencode(path.name))))


def has_nested_subvolumes(path: Path) -> bool:
    """Return whether a subvolume contains others."""
    references = bytearray(_REFERENCES.size)
    with open_directory(path) as subvolume:
        try:
            fcntl.ioctl(subvolume, BTRFS_IOC_GET_SUBVOL_ROOTREF, references)
        except OSError as error:
            if error.errno != errno.EOVERFLOW:
                raise
            return True
    return bool(_REFERENCES.unpack(references)[0])


def is_received_snapshot(path: Path) -> bool:
    """Return whether a directory is a subvolume that `btrfs receive` has finished."""
    info = bytearray(_INFO.size)
    with open_directory(path) as subvolume:
        fcntl.ioctl(subvolume, BTRFS_IOC_GET_SUBVOL_INFO, info)
        is_subvolume = os.fstat(subvolume).st_ino == SUBVOLUME_INODE
    # btrfs sets the received UUID and the read-only flag only at the end of a stream.
    flags, received_uuid = _INFO.unpack(info)
    return is_subvolume and bool(flags & BTRFS_ROOT_SUBVOL_RDONLY) and any(received_uuid)
