"""Stream a locked volume into a claim, through GNU tar in a pod.

The files are unpacked beside their destination, compared with a second stream, synced, stamped and only then renamed.
So the destination is complete or absent, and the stamp of an existing one is true.
"""

import hashlib
import sys
from collections.abc import Callable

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

SNAPSHOT_PREFIX = "stack-migrate-"
WORK_DIRECTORY = ".swarmlet-migration"
STALL_TIMEOUT_S = 600.0
ENTER = f'cd "$1"; data=$2 stamp=$3 work={WORK_DIRECTORY}\n'
END_MARKER = "end-of-script"
"""Proves that a script has succeeded: kubectl may exit with 0 if its connection drops (kubernetes/kubernetes#73056)."""
READ_STAMP = 'if [ -e "$data" ]; then cat $work/stamp || echo foreign; fi'
CLEAR = {
    CopyAction.REPLACE: 'rm -rf $work/new; [ ! -e "$data" ] || mv -T "$data" $work/new',
    CopyAction.SET_ASIDE: 'mv -T "$data" "$work/before-$stamp"',
}
PREPARE = "; rm -rf $work/new; mkdir -p $work/new; chmod g-s $work/new"
# tar accepts an archive that was cut between two files, so the pod also reports the digest of what it received.
TAR = "{{ tee /dev/fd/3 | LC_ALL=C tar -f - --ignore-zeros --numeric-owner -C $work/new {} >&2; }} 3>&1 | sha256sum"
ATTRIBUTES = "--acls --xattrs --xattrs-include='user.*' --xattrs-include=security.capability"
# tar only warns about an attribute that it cannot set, and never compares them. A lost ACL gives its mask to the group.
# A file system without ACLs causes that warning for every file, so it counts only if the listing has a `+`.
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
    "copied": TAR.format(f"--extract -vv --preserve-permissions {ATTRIBUTES} 2>&1 | {CHECK_ATTRIBUTES}"),
    "verified": TAR.format("--compare"),
}
FINISH = 'echo "$stamp" >$work/stamp; sync -f .; mv -T $work/new "$data"; sync -f .'


class VolumeCopier:
    """Copies one volume through a running pod that mounts its claim."""

    def __init__(self, kubectl: Kubectl, pod: str, copy: VolumeCopy, lock: Lock, record: Record) -> None:
        """Examine the claim. Raises `ActionFailed` if it has foreign data."""
        self._exec = [*kubectl.argv, "exec", "--stdin", pod, f"--container={COPY_CONTAINER}", "--"]
        self._copy = copy
        self._stamp = stamp_of(copy.volume, lock)
        self._snapshot = SNAPSHOT_PREFIX + lock.run
        self._action = choose_copy_action(copy.claim, self._run(READ_STAMP), self._stamp, record)

    def copy(self, client: ApiClient, progress: ProgressPrinter) -> None:
        """Bring the claim up to date. The volume must be locked. Raises `SwarmletError`."""
        name = self._copy.volume.name
        claim = self._copy.claim
        operation = client.latest.call(GET_VOLUME, name).operation
        if operation and not operation.is_finished:
            wait_for_operation(client, operation, progress)
        for snapshot in client.latest.call(GET_VOLUME, name).snapshots:
            if snapshot.name.startswith(SNAPSHOT_PREFIX):  # left by a command that was killed
                client.call(REMOVE_SNAPSHOT, name, snapshot.name)
        if self._action is CopyAction.KEEP:
            progress.update(f"{name}: already copied")
            return

        started = client.call(TAKE_SNAPSHOT, name, body=VolumeSnapshotRequest(name=self._snapshot))
        try:
            self._run(CLEAR[self._action] + PREPARE)
            if self._action is CopyAction.SET_ASIDE:
                print(f"note: claim {claim} keeps the files of the last attempt in {WORK_DIRECTORY}/", file=sys.stderr)
            wait_for_operation(client, started, progress)
            for verb, script in PASSES.items():
                sent = ByteCounter(progress, f"{name}: {verb}")
                self._stream(client, script, sent)
                progress.update(f"{name}: {verb} all {format_size(sent.total_bytes)}")
            self._run(FINISH)
        finally:
            discard_snapshot(client, name, started)

    def _stream(self, client: ApiClient, script: str, sent: ByteCounter) -> None:
        name = self._copy.volume.name
        hasher = hashlib.sha256()
        digest = None

        def feed(write: Write) -> None:
            nonlocal digest

            def forward(chunk: bytes) -> None:
                hasher.update(chunk)
                write(sent.count(chunk))

            with open_session(client, DOWNLOAD_SNAPSHOT, name, self._snapshot) as session:
                session.communicate((), forward)
            digest = hasher.hexdigest()

        received_digest = self._run(script, feed).partition(" ")[0]
        if received_digest != digest:
            raise ActionFailed("CopyFailed", f"cannot copy volume {name}: the stream was cut or damaged on the way")

    def _run(self, script: str, feed: Callable[[Write], None] | None = None) -> str:
        volume, claim, sub_path = self._copy
        script = f"{ENTER}{script}\necho {END_MARKER}"
        command = ["bash", "-euo", "pipefail", "-c", script, "copy", f"{CLAIMS_PATH}/{claim}", sub_path]
        purpose = f"copy volume {volume.name} to claim {claim}"
        output = run_program([*self._exec, *command, self._stamp], purpose, feed, STALL_TIMEOUT_S).decode().strip()
        if not output.endswith(END_MARKER):
            raise ActionFailed("CopyFailed", f"cannot {purpose}: the connection to the pod was lost: try again")
        return output.removesuffix(END_MARKER).strip()
