"""The operations of the privileged helper. Each runs in its own process, on a tree (a version of a volume's files).

Every operation gets the volumes directory as its first argument. A request names trees, never paths or program
arguments; `restic`, `freezer`, `inspector`, `sandbox` and `staging` are the exceptions. A tree's files are in
`VOLUME/TREE/data`.

Starting that process is most of the cost of a round of replication. `SHORTCUTS` do the usual case of its operations
without one. Nothing can kill a shortcut, so it never waits for a lock, and leaves every other case to the operation.
"""

import fcntl
import json
import os
import re
import stat
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import sync_directory
from swarmlet.features.volumes.storage.helper import (
    CONFINED_MOUNT_NAME,
    CONFINED_NAME,
    NAME_PATTERN,
    POOL_NAME,
    PROGRESS_STEP_BYTES,
    Refused,
)
from swarmlet.features.volumes.storage.helper.confinement import limit_cgroup, mount_disk, remove_disk
from swarmlet.features.volumes.storage.helper.digest import TIMESTAMP_RESOLUTION_NS, compute_digest, walk_tree
from swarmlet.features.volumes.storage.helper.freezer import hold_frozen, thaw
from swarmlet.features.volumes.storage.helper.inspector import run_inspector
from swarmlet.features.volumes.storage.helper.jail import (
    CAP_SYS_ADMIN,
    CAP_SYS_CHROOT,
    DATA,
    FILE_CAPABILITIES,
    enter_jail,
)
from swarmlet.features.volumes.storage.helper.linux import (
    BTRFS_MAGIC,
    EXT4_MAGIC,
    MS_RDONLY,
    TMPFS_MAGIC,
    XFS_MAGIC,
    bind,
    execute,
    find_program,
    fork,
    is_btrfs,
    read_btrfs_uuid,
    read_file_system_type,
    run,
    sync_file_system,
)
from swarmlet.features.volumes.storage.helper.manifest import (
    compute_manifest,
    count_unlogged_tables,
    find_last_write,
    restore_holes,
)
from swarmlet.features.volumes.storage.helper.merge import UNFINISHED_FILL_NAME, Merge, Step
from swarmlet.features.volumes.storage.helper.mirror import Mirror
from swarmlet.features.volumes.storage.helper.pool import mount_pool
from swarmlet.features.volumes.storage.helper.restic import run_restic
from swarmlet.features.volumes.storage.helper.sandbox import run_in_sandbox
from swarmlet.features.volumes.storage.helper.staging import hold_staged
from swarmlet.features.volumes.storage.helper.subvolumes import (
    SUBVOLUME_INODE,
    create_snapshot,
    delete_subvolume,
    has_nested_subvolumes,
    is_received_snapshot,
    open_directory,
)

RESTIC_CACHE_NAME = "restic.cache"
RSYNC_OPTIONS = (
    *("--recursive", "--links", "--perms", "--times", "--owner", "--group", "--devices", "--specials", "--numeric-ids"),
    *("--hard-links", "--acls", "--xattrs", "--sparse", "--delete"),
    "--modify-window=-1",  # compares modification times to the nanosecond
    "--timeout=100",  # makes a busy rsync send a keep-alive message every 50 s, within the agent's stall deadline
)
RSYNC_SERVER_FEATURES = "-e.iLsfxCIvu"
"""What an rsync client of version 3.2 or later would tell the server about itself through the remote shell."""
RSYNC_SHELL = "sh -c 'exec 5<&0; cat <&5 >&4 & exec cat <&3'"
"""A remote shell that copies rsync's output to descriptor 4, and descriptor 3 to rsync's input.

A shell gives a background command /dev/null as its input, so the first `cat` reads a duplicate, descriptor 5.
"""
RSYNC_FILTERS = ("--filter=+x user.*", "--filter=+x security.capability", "--filter=-x *")
"""Copy only these extended attributes: those of users, and file capabilities."""
TAR_OPTIONS = (
    *("--file=-", f"--directory={DATA}", "--numeric-owner", "--acls"),
    *("--xattrs", "--xattrs-include=user.*", "--xattrs-include=security.capability"),
)


def _resolve(directory: Path, tree: str, *, must_be_btrfs: bool = False) -> Path:
    """Return the directory of a tree, which holds its files in `data`."""
    # A tree is named `VOLUME/DIRECTORY`, with the pool's name in front if it is on btrfs, or else the mount point
    # of its file system if it belongs to a copy of a stack.
    prefix = f"{re.escape(POOL_NAME)}/"
    if not must_be_btrfs:
        prefix = f"({prefix}|{re.escape(CONFINED_NAME)}/{NAME_PATTERN}/{CONFINED_MOUNT_NAME}/)?"
    if not re.fullmatch(f"{prefix}{NAME_PATTERN}/{NAME_PATTERN}", tree):
        raise Refused(f"{tree!r} is not the name of a tree")
    path = directory / tree
    if path.resolve() != path:
        raise Refused(f"{path} leads through a symbolic link")
    return path


def _resolve_data(directory: Path, tree: str, *, must_be_btrfs: bool = False) -> Path:
    data = _resolve(directory, tree, must_be_btrfs=must_be_btrfs) / "data"
    if strict_paths.is_symlink(data):
        raise Refused(f"{data} is a symbolic link")
    return data


def _lock(tree: Path) -> None:
    """Lock a tree until this job ends. This waits for any job of a killed agent that still writes to the tree."""
    fcntl.flock(os.open(tree, os.O_RDONLY | os.O_DIRECTORY), fcntl.LOCK_EX)


def _enter_tree(directory: Path, tree: str, *, is_writable: bool) -> None:
    """Continue in a jail that sees the tree's files as `/data`. A writable tree is locked first."""
    data = _resolve_data(directory, tree)
    if is_writable:
        _lock(data.parent)
    enter_jail(data, is_writable=is_writable)


# Any tree


def _measure(directory: Path, tree: str) -> str:
    """Return the bytes that a tree takes on disk."""
    return _run_du("--block-size=1", _resolve_data(directory, tree))


def _count_files(directory: Path, tree: str) -> str:
    """Return the inodes that a tree takes."""
    return _run_du("--inodes", _resolve_data(directory, tree))


def _run_du(unit_option: str, data: Path) -> str:
    # The exit status of du is ignored, because it fails if a running program deletes a file meanwhile.
    output = run("sh", "-c", 'du -s "$0" "$1" 2>/dev/null || true', unit_option, data)
    return output.split()[0]  # the output is "AMOUNT PATH"


def _is_empty(directory: Path, tree: str) -> str:
    """Return `true` if a tree has no entry at all. Its size cannot tell, since small files may take no block."""
    try:
        with os.scandir(_resolve_data(directory, tree)) as entries:
            return "true" if next(entries, None) is None else "false"
    except PermissionError:
        return "false"  # a helper without root may be locked out, and unknown is not empty


def _sync(directory: Path, tree: str) -> None:
    sync_file_system(_resolve_data(directory, tree))


def _digest(directory: Path, tree: str, is_final: bool, syncs: bool) -> str:
    """Return a tree's digest. With `syncs`, a final call also flushes the tree to disk."""
    enter_jail(_resolve(directory, tree), is_writable=True)
    # The flush runs in parallel with the hashing, because the volume's services are down until both end.
    sync_pid = fork(lambda: sync_file_system(DATA)) if syncs and is_final else None
    digest = compute_digest(Path(DATA), is_final=is_final)
    if sync_pid:
        _, wait_status = os.waitpid(sync_pid, 0)
        if wait_status != 0:
            raise Refused("the copy could not be written to disk")
    return digest


def _count_unlogged_tables(directory: Path, tree: str) -> str:
    _enter_tree(directory, tree, is_writable=False)
    return str(count_unlogged_tables(Path(DATA)))


def _find_last_write(directory: Path, tree: str, now: float) -> str:
    _enter_tree(directory, tree, is_writable=False)
    return str(find_last_write(Path(DATA), now))


def _compute_manifest(directory: Path, tree: str, exclusions: list[str]) -> str:
    _enter_tree(directory, tree, is_writable=False)
    return json.dumps(compute_manifest(Path(DATA), exclusions))


def _inspect(directory: Path, tree: str, module: str) -> None:
    run_inspector(_resolve_data(directory, tree), module)


def _restore_holes(directory: Path, tree: str) -> None:
    _enter_tree(directory, tree, is_writable=True)
    restore_holes(Path(DATA))


def _remove(directory: Path, tree: str) -> None:
    """Delete a tree with its directory, if it exists."""
    path = _resolve(directory, tree)
    if strict_paths.exists(path):
        _lock(path)
        _empty_tree(path)
        path.rmdir()
    is_in_btrfs_pool = tree.startswith(POOL_NAME)
    if is_in_btrfs_pool:
        with suppress(OSError):  # succeeds after the volume's last tree
            path.parent.rmdir()
    elif strict_paths.exists(path.parent):
        # Make the deletion durable. If the tree reappeared after a power cut without its marker file, the volume would
        # count as damaged.
        os.fsync(os.open(path.parent, os.O_RDONLY))


def _empty_tree(path: Path) -> None:
    """Delete everything in a tree's directory, including read-only subvolumes and directories."""
    for entry in path.iterdir():
        if is_btrfs(path) and not strict_paths.is_symlink(entry):
            _delete_subvolumes(entry)
        # Only root can delete from a directory without the permission to write to it. Files keep their modes, because
        # other snapshots may share them.
        if os.geteuid() != 0 and not strict_paths.is_symlink(entry):
            run("find", entry, "-type", "d", "!", "-perm", "-u=rwx", "-exec", "chmod", "u+rwx", "{}", ";")
        if strict_paths.lexists(entry):
            run("rm", "-rf", entry)


def _delete_subvolumes(path: Path) -> None:
    """Delete a btrfs subvolume, or else make all subvolumes below the path writable so that rm can delete them."""
    if path.stat().st_ino == SUBVOLUME_INODE:
        try:
            delete_subvolume(path)
        except OSError:
            pass  # it has nested subvolumes, so fall back to making them writable
        else:
            return
    make_writable = ("btrfs", "property", "set", "-f", "-ts", "{}", "ro", "false")
    run("find", path, "-type", "d", "-inum", str(SUBVOLUME_INODE), "-exec", *make_writable, ";")


def _rsync_options(is_thorough: bool) -> tuple[str, ...]:
    """Return the options for both sides of rsync. A thorough pass also copies files that look unchanged."""
    # Writing in place makes a pass over large database files fast, but cannot separate files that were hard links.
    return (*RSYNC_OPTIONS, "--ignore-times" if is_thorough else "--inplace")


def _send_with_rsync(directory: Path, tree: str, is_thorough: bool) -> None:
    """Run the rsync client, which talks to the receiver through this job's standard input and output."""
    _enter_tree(directory, tree, is_writable=False)
    # `RSYNC_SHELL` carries the protocol on descriptors 3 and 4. Whatever rsync prints goes to the error output.
    os.dup2(0, 3)
    os.dup2(1, 4)
    os.dup2(2, 1)
    options = (*_rsync_options(is_thorough), *RSYNC_FILTERS, "--blocking-io", f"--rsh={RSYNC_SHELL}")
    execute("rsync", *options, f"{DATA}/", f"peer:{DATA}/")


def _receive_with_rsync(directory: Path, tree: str, is_thorough: bool) -> None:
    _enter_tree(directory, tree, is_writable=True)
    execute("rsync", "--server", RSYNC_SERVER_FEATURES, *_rsync_options(is_thorough), ".", f"{DATA}/")


def _create_archive(directory: Path, tree: str, is_snapshot: bool) -> None:
    _enter_tree(directory, tree, is_writable=False)
    arguments = ("--create", "--format=posix", "--sparse", "--blocking-factor=128", *TAR_OPTIONS, ".")
    if not is_snapshot:
        execute("tar", *arguments)
    # Taking or deleting another snapshot changes the ctime of the files that it shares with this one. Before version
    # 1.35, tar takes that for a change of the file, and exits with status 1. Its real errors have status 2.
    execute("sh", "-c", '"$0" --warning=no-file-changed "$@" || test $? = 1', find_program("tar"), *arguments)


def _extract_archive(directory: Path, tree: str, is_gzip: bool) -> None:
    _enter_tree(directory, tree, is_writable=True)
    os.umask(0o022)  # for parent directories that the archive does not list
    execute("tar", "--extract", "--preserve-permissions", *TAR_OPTIONS, *(["--gzip"] if is_gzip else []))


def _merge(directory: Path, tree: str, is_fill: bool) -> str:
    """Apply a deploy's files to a tree. Standard input has a JSON line with the steps, and then the contents."""
    _enter_tree(directory, tree, is_writable=True)
    mark = Path(DATA, UNFINISHED_FILL_NAME)
    if is_fill:
        with suppress(FileExistsError):
            mark.mkdir()
        sync_directory(Path(DATA))
    with os.fdopen(0, "rb") as stream:
        steps = [Step(*fields) for fields in json.loads(stream.readline())]
        result = Merge(Path(DATA), stream).run(steps)
    # A repeated fill may find all files written, but not yet on the disk.
    if is_fill or result["added"] or result["updated"] or result["deleted"]:
        sync_file_system(DATA)
    if is_fill:
        mark.rmdir()
        sync_directory(Path(DATA))
    return json.dumps(result, ensure_ascii=False)


def _back_up(directory: Path, tree: str, cache_tree: str | None = None, **request: Any) -> None:
    """Back up a tree, or check its repository. restic's cache is in `cache_tree`, and is deleted together with it."""
    cache = _resolve(directory, cache_tree) / RESTIC_CACHE_NAME if cache_tree else None
    if cache:
        cache.mkdir(exist_ok=True)
    run_restic(_resolve_data(directory, tree), is_restore=False, cache=cache, **request)


def _remove_restic_cache(directory: Path, tree: str) -> None:
    run("rm", "-rf", _resolve(directory, tree) / RESTIC_CACHE_NAME)


def _restore(directory: Path, tree: str, **request: Any) -> None:
    data = _resolve_data(directory, tree)
    _lock(data.parent)
    run_restic(data, is_restore=True, cache=None, **request)


# Snapshots of plain directories


def _enter_volume(directory: Path, live: str, snapshot: str | None, base: str | None, *, is_writable: bool) -> Mirror:
    """Continue in a jail that sees all plain trees of one volume, since a hard link cannot cross mounts."""
    volume_directory = _resolve(directory, live).parent
    trees = [tree for tree in (live, snapshot, base) if tree]
    for tree in trees:
        if _resolve_data(directory, tree).parent.parent != volume_directory or trees.count(tree) > 1:
            raise Refused(f"{tree!r} is not another tree of the same volume")
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
    enter_jail(volume_directory, is_writable=is_writable)

    def locate(tree: str) -> Path:
        return Path(DATA, Path(tree).name)

    # The lock is taken inside the jail. A container can make a pass follow a link to `/proc/self/fd/N/..`, which would
    # lead to the host's files if the directory had been opened outside.
    if snapshot and is_writable:
        _lock(locate(snapshot))
    # With the live data on a read-only mount of its own, the kernel refuses both writes and hard links to it.
    bind(locate(live), locate(live), MS_RDONLY)
    return Mirror(locate(live), locate(snapshot) if snapshot else None, locate(base) if base else None, boot_id)


def _estimate_mirror(directory: Path, live: str, snapshot: str | None, base: str | None) -> str:
    mirror = _enter_volume(directory, live, snapshot, base, is_writable=False)
    return json.dumps(asdict(mirror.estimate()))


def _mirror(directory: Path, live: str, snapshot: str, base: str | None, is_final: bool) -> None:
    """Run one pass from live data into a snapshot, and print its progress."""
    mirror = _enter_volume(directory, live, snapshot, base, is_writable=True)
    file_system = read_file_system_type(Path(DATA))
    # Host clock: it is compared with the files' change times.
    settled_before_ns = time.time_ns() - TIMESTAMP_RESOLUTION_NS
    # A write through a memory mapping sets the ctime only if the page is clean, so only a sync settles a file.
    if file_system == TMPFS_MAGIC:
        settled_before_ns = 0  # its pages never become clean
    elif is_final and file_system in (EXT4_MAGIC, XFS_MAGIC, BTRFS_MAGIC):
        # A sync would prolong the freeze. Other file systems need it, since they may set the ctime only at writeback.
        settled_before_ns = 0
    else:
        sync_file_system(DATA)

    unreported_bytes = 0

    def count(size_bytes: int) -> None:
        nonlocal unreported_bytes
        steps, unreported_bytes = divmod(unreported_bytes + size_bytes, PROGRESS_STEP_BYTES)
        if steps:
            os.write(1, b"." * steps)

    mirror.run(is_final=is_final, settled_before_ns=settled_before_ns, count=count)


def _measure_unshared(directory: Path, trees: list[str]) -> str:
    """Return the bytes that deleting some trees would free, which excludes the files that other trees link to."""
    size_bytes = 0
    link_counts = Counter[int]()
    for tree in trees:
        for _path, status in walk_tree(_resolve(directory, tree), is_live=True):
            link_counts[status.st_ino] += 1
            if stat.S_ISDIR(status.st_mode) or link_counts[status.st_ino] == status.st_nlink:
                size_bytes += status.st_blocks * 512
    return str(size_bytes)


# Trees in the pool


def _prepare_subvolume(directory: Path, tree: str) -> Path:
    """Create and lock the directory of a tree in the pool, and return the path for its subvolume."""
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    tree_directory = data.parent
    volume_directory = tree_directory.parent
    if not strict_paths.exists(volume_directory):
        # `_receive_snapshot` mounts only this directory in its jail, to hide the other volumes. `btrfs receive` needs
        # that mount to be a subvolume, and not a plain directory.
        run("btrfs", "subvolume", "create", volume_directory)
    tree_directory.mkdir(exist_ok=True)
    _lock(tree_directory)
    return data


def _create_subvolume(directory: Path, tree: str) -> None:
    data = _prepare_subvolume(directory, tree)
    if not strict_paths.exists(data):
        os.umask(0o022)
        run("btrfs", "subvolume", "create", data)
    sync_file_system(data)


def _take_snapshot(directory: Path, source: str, tree: str, is_writable: bool) -> None:
    """Make `tree` a btrfs snapshot of `source`, replacing the remains of an interrupted attempt."""
    original = _resolve_data(directory, source, must_be_btrfs=True)
    data = _prepare_subvolume(directory, tree)
    _empty_tree(data.parent)
    create_snapshot(original, data, is_writable=is_writable)
    # The snapshot lacks the files of the subvolumes inside the original, so it must not count as complete.
    if has_nested_subvolumes(original):
        # Each line ends with a path such as VOLUME/TREE/data/NAME, of which users know only NAME.
        first_line, _, _ = run("btrfs", "subvolume", "list", "-o", original).partition("\n")
        _, _, name = first_line.partition("/data/")
        raise Refused(f"{name!r} is a nested btrfs subvolume, which snapshots omit: replace it with a plain directory")


def _limit_size(directory: Path, tree: str, size_bytes: int, is_confined: bool) -> None:
    """Set the btrfs quota of a tree, or remove the quota if the size is 0."""
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    try:
        # This command fails if quotas are not enabled on the pool yet.
        run("btrfs", "qgroup", "show", data)
    except Refused:
        if not size_bytes:
            return  # quotas slow down the whole pool, so they stay off until a volume has a size
        run("btrfs", "quota", "enable", data)
    _set_quota(data, str(int(size_bytes) or "none"))
    if not is_confined:  # it may have been a clone's
        _set_quota(data, "-e", "none")
    # Older kernels keep the quota groups of deleted snapshots. Older versions of btrfs-progs lack this command.
    with suppress(Refused):
        run("btrfs", "qgroup", "clear-stale", data.parent)


def _set_quota(subvolume: Path, *limit: str) -> None:
    """Set a subvolume's quota. `limit` is as for `btrfs qgroup limit`."""
    group = f"0/{_read_subvolume_id(subvolume)}"
    # The kernel charges the change to the subvolume of the given path. A full one would refuse its own higher limit.
    run("btrfs", "qgroup", "limit", *limit, group, subvolume.parent)


def _read_subvolume_id(subvolume: Path) -> str:
    """Return a subvolume's id, which is also the number of its quota group."""
    return run("btrfs", "inspect-internal", "rootid", subvolume)


def _count_blocks(directory: Path, tree: str) -> str:
    """Turn on quotas, wait until their numbers are right, and return the sysfs directory of a tree's quota group."""
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    groups = Path("/sys/fs/btrfs", read_btrfs_uuid(data), "qgroups")
    if not strict_paths.exists(groups):
        run("btrfs", "quota", "enable", data)
    flag = groups / "inconsistent"
    if not strict_paths.exists(flag) or flag.read_text().strip() == "1":
        run("btrfs", "quota", "rescan", "-w", data)
    return str(groups / f"0_{_read_subvolume_id(data)}")


def _limit_unshared(directory: Path, tree: str, size_bytes: int) -> None:
    """Limit the bytes that a tree shares with no other. This leaves the quota of `_limit_size` in force."""
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    if strict_paths.exists(data):  # the quota group outlives a deleted subvolume for a while
        _set_quota(data, "-e", str(max(1, int(size_bytes))))


def _free_deleted(directory: Path) -> None:
    """Wait until the pool has the space of its deleted subvolumes back."""
    pool = directory / POOL_NAME
    run("btrfs", "filesystem", "sync", pool)  # also wakes the kernel's cleaner
    run("btrfs", "subvolume", "sync", pool)
    run("btrfs", "filesystem", "sync", pool)


def _send_snapshot(directory: Path, tree: str, parent: str | None) -> None:
    """Write a snapshot to standard output with `btrfs send`, as the difference from `parent` if one is given."""
    options = ("-p", _resolve_data(directory, parent, must_be_btrfs=True)) if parent else ()
    execute("btrfs", "--quiet", "send", *options, _resolve_data(directory, tree, must_be_btrfs=True))


def _receive_snapshot(directory: Path, tree: str) -> None:
    """Create a tree from the `btrfs send` stream on standard input."""
    tree_directory = _prepare_subvolume(directory, tree).parent
    volume_directory = tree_directory.parent
    # `--chroot` confines writes to the new tree, but a stream's clone commands can still read outside of it. The jail
    # therefore shows only this volume's directory, which also has the parent snapshot of an incremental stream.
    enter_jail(volume_directory, is_writable=True, capabilities=(*FILE_CAPABILITIES, CAP_SYS_ADMIN, CAP_SYS_CHROOT))
    execute("btrfs", "--quiet", "receive", "--chroot", "-e", f"{DATA}/{tree_directory.name}")


def _check_received(directory: Path, tree: str) -> None:
    """Verify that `btrfs receive` has left exactly one finished snapshot in a tree, and sync it to disk."""
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    is_only_entry = list(data.parent.iterdir()) == [data]
    if not (is_only_entry and is_received_snapshot(data)):
        raise Refused("the stream did not contain exactly one complete snapshot")
    sync_file_system(data)


# Shortcuts, which return whether they have done the operation's work


def _snapshot_into_new_tree(directory: Path, source: str, tree: str, is_writable: bool) -> bool:
    original = _resolve_data(directory, source, must_be_btrfs=True)
    data = _resolve_data(directory, tree, must_be_btrfs=True)
    try:
        data.parent.mkdir()
    except OSError:
        return False
    with open_directory(data.parent) as tree_directory:
        if not _try_lock(tree_directory):
            return False
        create_snapshot(original, data, is_writable=is_writable)
    return not has_nested_subvolumes(original)


def _remove_subvolume(directory: Path, tree: str) -> bool:
    if not tree.startswith(POOL_NAME):
        return False
    path = _resolve(directory, tree)
    try:
        with open_directory(path) as tree_directory:
            if not _try_lock(tree_directory):
                return False
            delete_subvolume(path / "data")
            path.rmdir()
    except OSError:
        return False
    with suppress(OSError):  # succeeds after the volume's last tree
        path.parent.rmdir()
    return True


def _always(operation: Callable[[Path, str], None]) -> Callable[[Path, str], bool]:
    """Return the shortcut for an operation that changes no file."""

    def shortcut(directory: Path, tree: str) -> bool:
        operation(directory, tree)
        return True

    return shortcut


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


SHORTCUTS: dict[str, Callable[..., bool]] = {
    "snapshot": _snapshot_into_new_tree,
    "remove": _remove_subvolume,
    "check-received": _always(_check_received),
    "sync": _always(_sync),
}

OPERATIONS: dict[str, Callable[..., str | None]] = {
    "measure": _measure,
    "count-files": _count_files,
    "is-empty": _is_empty,
    "measure-unshared": _measure_unshared,
    "estimate-mirror": _estimate_mirror,
    "mirror": _mirror,
    "sync": _sync,
    "digest": _digest,
    "count-unlogged-tables": _count_unlogged_tables,
    "find-last-write": _find_last_write,
    "manifest": _compute_manifest,
    "inspect": _inspect,
    "restore-holes": _restore_holes,
    "freeze": hold_frozen,
    "thaw": thaw,
    "remove": _remove,
    "rsync-send": _send_with_rsync,
    "rsync-receive": _receive_with_rsync,
    "tar-create": _create_archive,
    "tar-extract": _extract_archive,
    "merge": _merge,
    "restic-backup": _back_up,
    "restic-restore": _restore,
    "remove-restic-cache": _remove_restic_cache,
    "sandbox": run_in_sandbox,
    "stage": hold_staged,
    "mount-confined": mount_disk,
    "remove-confined": remove_disk,
    "limit-cgroup": limit_cgroup,
    "mount-pool": mount_pool,
    "create-subvolume": _create_subvolume,
    "snapshot": _take_snapshot,
    "limit-size": _limit_size,
    "count-blocks": _count_blocks,
    "limit-unshared": _limit_unshared,
    "free-deleted": _free_deleted,
    "btrfs-send": _send_snapshot,
    "btrfs-receive": _receive_snapshot,
    "check-received": _check_received,
}
