"""Errors of an agent's on-disk state. Each message is one line and says what to do."""

from pathlib import Path

from swarmlet.errors import SwarmletError

RECOVER = (
    "run `swarmlet cluster recover --discard --config FILE` on this host: it archives the log, and the node "
    "fetches it again from its peers"
)
REJOIN = (
    "move the whole data directory away and start the agent with `join`: "
    "it becomes a new node; remove the old one from the cluster"
)


class DamagedLog(SwarmletError):
    """Corruption before the end of the Raft log, where truncating would lose committed entries."""

    def __init__(self, path: Path, record: str, problem: str) -> None:
        super().__init__(f"{path}: {record} {problem}; the disk may be failing. To recover, {RECOVER}")


class LogUnusable(SwarmletError):
    """The Raft log is intact but is open in another process or has an unsupported format."""


class StorageFailed(SwarmletError):
    """A write did not reach the disk. All later writes fail until the storage is reopened."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path} can't be written: {problem}")


class DirectoryInUse(SwarmletError):
    """The data directory is locked by another agent."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"data directory {path} is in use by another agent: stop it first; each agent needs its own")


class DirectoryOwnerMismatch(SwarmletError):
    """The data directory belongs to another node or cluster, and was left unchanged."""

    def __init__(self, path: Path, what: str, owner: str, configured: str) -> None:
        super().__init__(
            f"data directory {path} belongs to {what} {owner!r}, not to {configured!r}: "
            f"set {what} back to {owner!r} or give this node another data directory"
        )
        self.what = what
        self.owner = owner


class UnsupportedDirectoryFormat(SwarmletError):
    """Another version of swarmlet wrote the data directory, in a format that this version cannot read."""

    def __init__(self, path: Path, found: int, supported: int) -> None:
        if found > supported:
            writer = "a newer"
            fix = "Upgrade swarmlet on this host"
        else:
            writer = "an older"
            fix = (
                "Run the version that wrote it; or remove this node's containers, move the directory away, create a "
                "new cluster with `swarmlet init` and `swarmlet join`, and deploy your stacks again"
            )
        super().__init__(
            f"data directory {path} was written by {writer} version of swarmlet (format {found}; this version reads "
            f"format {supported}) and was left unchanged. {fix}"
        )


class DirectoryDamaged(SwarmletError):
    """A file in the data directory is corrupt."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path} can't be read: {problem}. Restore it, or {REJOIN}")


class DirectoryUnusable(SwarmletError):
    """The data directory can't be created, read or written."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"data directory {path} can't be used: {problem}")
