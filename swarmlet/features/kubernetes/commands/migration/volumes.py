"""Stream a locked volume into a claim, through GNU tar in a pod.

The files are unpacked into a work directory in the claim, compared with a second stream, synced, stamped and only then
renamed. The destination is therefore complete or absent, and the stamp always describes an existing destination.
"""

import hashlib
import io
import sys
import tarfile
from collections.abc import Callable

from swarmlet.api.queries import LossQuery
from swarmlet.cli.output import ProgressPrinter
from swarmlet.client import ApiClient
from swarmlet.client.session import open_session
from swarmlet.errors import ActionFailed
from swarmlet.features.kubernetes.commands.migration.core.objects import CLAIMS_PATH, COPY_CONTAINER
from swarmlet.features.kubernetes.commands.migration.core.plan import (
    CopyAction,
    Lock,
    Record,
    VolumeCopy,
    choose_copy_action,
    stamp_of,
)
from swarmlet.features.kubernetes.commands.migration.programs import Kubectl, Write, run_program
from swarmlet.features.volumes.commands.operations import ByteCounter, discard_snapshot, wait_for_operation
from swarmlet.features.volumes.endpoints import DOWNLOAD_SNAPSHOT, GET_VOLUME, REMOVE_SNAPSHOT, TAKE_SNAPSHOT
from swarmlet.features.volumes.schema import VolumeSnapshotRequest
from swarmlet.model.quantities import format_size
from swarmlet.model.snapshot_names import name_migration_snapshot

WORK_DIRECTORY = ".swarmlet-migration"
STALL_TIMEOUT_S = 600.0

# Fragments of the bash scripts that run in the pod. Each script gets the claim's mount path, the destination directory
# in the claim (`$data`), and the stamp, a string that identifies the version of the volume being copied.
SCRIPT_PROLOGUE = f'cd "$1"; data=$2 stamp=$3 work={WORK_DIRECTORY}\n'
END_MARKER = "end-of-script"
"""Proves that a script has succeeded: kubectl may exit with 0 if its connection drops (kubernetes/kubernetes#73056)."""
# Prints nothing for an empty claim, the stamp of an earlier copy, or "foreign" for data that has no stamp.
READ_STAMP = 'if [ -e "$data" ]; then cat $work/stamp || echo foreign; fi'
# Frees the destination with one atomic rename. Data to replace is moved to the staging directory `$work/new`, which
# `CREATE_STAGING_DIRECTORY` then empties. Data to set aside is kept under the name `before-STAMP`.
CLEAR_DESTINATION = {
    CopyAction.REPLACE: 'rm -rf $work/new; [ ! -e "$data" ] || mv -T "$data" $work/new',
    CopyAction.SET_ASIDE: 'mv -T "$data" "$work/before-$stamp"',
}
# `chmod g-s` drops a setgid bit inherited from the claim, which the unpacked directories would inherit in turn.
CREATE_STAGING_DIRECTORY = "rm -rf $work/new; mkdir -p $work/new; chmod g-s $work/new"
# tar accepts an archive that was truncated between two files, so the pod also prints the digest of its input: `tee`
# copies the input to descriptor 3, which leads to `sha256sum`, while tar's own output goes to standard error.
TAR_TEMPLATE = (
    "{{ tee /dev/fd/3 | LC_ALL=C tar -f - --ignore-zeros --numeric-owner -C $work/new {} >&2; }} 3>&1 | sha256sum"
)
TAR_ATTRIBUTE_OPTIONS = "--acls --xattrs --xattrs-include='user.*' --xattrs-include=security.capability"
# This filter of tar's output fails if an ACL or extended attribute was lost. tar itself only warns about that, and
# `--compare` ignores it, although a lost ACL grants the permissions of its mask to the file's group. On a file system
# without ACLs, tar warns about every file, so that warning counts only if some file has an ACL, which tar's listing
# shows as a `+` after the ten characters of the mode.
# The four awk rules handle, in order:
# 1. A line of tar's listing. A `+` in column 11 means that the file has an ACL.
# 2. A warning that ACLs are unsupported. It fails the copy only if some file has an ACL.
# 3. A warning about a lost attribute or ACL, which always fails the copy.
# 4. Any other message of tar, which is passed on.
CHECK_ATTRIBUTES = """awk '
  !/^tar: / { if (substr($0, 11, 1) == "+") has_acls = 1; next }
  /^tar: acl_[a-z_]*_at: / { refused = $0; next }
  /^tar: l?setxattrat: |: Cannot acl_/ { lost = $0; next }
  { print }
  END {
    if (has_acls && refused) lost = refused
    if (lost) { print lost; print "use a storage class with ACLs and extended attributes, or remove them"; exit 1 }
  }'"""
PASSES = {
    "copied": TAR_TEMPLATE.format(
        f"--extract -vv --preserve-permissions {TAR_ATTRIBUTE_OPTIONS} 2>&1 | {CHECK_ATTRIBUTES}"
    ),
    "verified": TAR_TEMPLATE.format("--compare"),
}
"""The scripts that each read the whole volume as a tar stream, keyed by their verb in progress messages."""
# Prints the bytes that a new copy may take: the free space, plus an earlier copy that is going to be deleted.
MEASURE_ROOM = """
  room=$(( $(stat --file-system --format='%a * %S' .) ))
  if [ "$replaces" ] && [ -e "$data" ]; then room=$(( room + $(du -sB1 "$data" | awk '{ print $1 }') )); fi
  echo $room"""
# Records the stamp, and then renames the staging directory to the destination. Each step is flushed to the disk.
COMMIT_COPY = 'echo "$stamp" >$work/stamp; sync -f .; mv -T $work/new "$data"; sync -f .'


class VolumeCopier:
    """Copies one volume through a running pod that mounts its claim."""

    def __init__(self, kubectl: Kubectl, pod: str, copy: VolumeCopy, lock: Lock, record: Record) -> None:
        """Examine the claim. Raises `ActionFailed` if it has foreign data."""
        self._exec = [*kubectl.argv, "exec", "--stdin", pod, f"--container={COPY_CONTAINER}", "--"]
        self._copy = copy
        self._stamp = stamp_of(copy.volume, lock)
        self._snapshot = name_migration_snapshot(lock.run)
        self._action = choose_copy_action(copy.claim, self._run(READ_STAMP), self._stamp, record)

    def check_claim(self) -> None:
        """Raise `ActionFailed` unless the claim has room for the volume, and tar can unpack a file with its owner."""
        if self._action is CopyAction.KEEP:
            return
        volume, claim, _ = self._copy
        self._run(CREATE_STAGING_DIRECTORY)
        for script in PASSES.values():
            self._run(script, lambda write: write(_build_trial_archive()))

        replaces = "yes" if self._action is CopyAction.REPLACE else ""
        room_bytes = int(self._run(f"replaces={replaces}{MEASURE_ROOM}"))
        if volume.used_bytes and room_bytes < volume.used_bytes:
            sizes = f"{format_size(volume.used_bytes)}, and claim {claim} has room for {format_size(room_bytes)}"
            raise ActionFailed("ClaimTooSmall", f"volume {volume.name} has {sizes}: expand or delete the claim")

    def copy(self, client: ApiClient, progress: ProgressPrinter, previous_run: str) -> None:
        """Copy the locked volume into the claim, unless the claim is up to date. Raises `SwarmletError`.

        `previous_run` is the id of the run whose lock this one has taken over, if any.
        """
        name = self._copy.volume.name
        claim = self._copy.claim

        # Wait for any running volume operation, and release the snapshot that has come with the lock.
        operation = client.latest.call(GET_VOLUME, name).operation
        if operation and not operation.is_finished:
            wait_for_operation(client, operation, progress)
        for snapshot in client.latest.call(GET_VOLUME, name).snapshots:
            if previous_run and snapshot.name == name_migration_snapshot(previous_run):
                client.call(REMOVE_SNAPSHOT, name, snapshot.name, consent=LossQuery(force=True))
        if self._action is CopyAction.KEEP:
            progress.update(f"{name}: already copied")
            return

        # Stream a snapshot twice, first to unpack and then to verify it, and only then move the copy into place.
        snapshot_operation = client.call(TAKE_SNAPSHOT, name, body=VolumeSnapshotRequest(name=self._snapshot))
        try:
            self._run(f"{CLEAR_DESTINATION[self._action]}; {CREATE_STAGING_DIRECTORY}")
            if self._action is CopyAction.SET_ASIDE:
                print(f"note: claim {claim} keeps the files of the last attempt in {WORK_DIRECTORY}/", file=sys.stderr)
            wait_for_operation(client, snapshot_operation, progress)
            for verb, script in PASSES.items():
                sent = ByteCounter(progress, f"{name}: {verb}")
                self._stream(client, script, sent)
                progress.update(f"{name}: {verb} all {format_size(sent.total_bytes)}")
            self._run(COMMIT_COPY)
        finally:
            discard_snapshot(client, name, snapshot_operation)

    def _stream(self, client: ApiClient, script: str, sent: ByteCounter) -> None:
        """Pipe the snapshot into a script in the pod, and check that the pod has received exactly the bytes sent."""
        name = self._copy.volume.name
        hasher = hashlib.sha256()
        sent_digest = None  # stays None, and so fails the check below, unless `feed` sends the whole snapshot

        def feed(write: Write) -> None:
            nonlocal sent_digest

            def forward(chunk: bytes) -> None:
                hasher.update(chunk)
                write(sent.count(chunk))

            with open_session(client, DOWNLOAD_SNAPSHOT, name, self._snapshot) as session:
                session.communicate((), forward)
            sent_digest = hasher.hexdigest()

        # The script's output is that of sha256sum: the digest, then a space and the file name.
        received_digest = self._run(script, feed).partition(" ")[0]
        if received_digest != sent_digest:
            raise ActionFailed("CopyFailed", f"cannot copy volume {name}: the stream was cut or damaged on the way")

    def _run(self, script: str, feed: Callable[[Write], None] | None = None) -> str:
        """Run a bash script in the pod and return its output. `feed` writes the script's standard input."""
        volume, claim, sub_path = self._copy
        script = f"{SCRIPT_PROLOGUE}{script}\necho {END_MARKER}"
        # The script's arguments are `$0` "copy", `$1` the claim's mount path, `$2` the destination and `$3` the stamp.
        command = ["bash", "-euo", "pipefail", "-c", script, "copy", f"{CLAIMS_PATH}/{claim}", sub_path]
        purpose = f"copy volume {volume.name} to claim {claim}"
        output = run_program([*self._exec, *command, self._stamp], purpose, feed, STALL_TIMEOUT_S).decode().strip()
        if not output.endswith(END_MARKER):
            raise ActionFailed("CopyFailed", f"cannot {purpose}: the connection to the pod was lost: try again")
        return output.removesuffix(END_MARKER).strip()


def _build_trial_archive() -> bytes:
    """Build an archive with one empty file that does not belong to root, as a database's files do not."""
    entry = tarfile.TarInfo("trial")
    entry.uid = entry.gid = 999
    entry.mode = 0o600
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(entry)
    return content.getvalue()
