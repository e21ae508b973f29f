"""What an agent keeps on disk: the Raft log and snapshot, its identity, the peers it knew.

A write counts when it is synced; a file is replaced as a whole or not at all; what is read back is checked.
"""

from swarmlet.cluster.raft.storage.aside import finish_setting_aside, set_log_aside
from swarmlet.cluster.raft.storage.errors import DamagedLog, DirectoryUnusable, StorageFailed
from swarmlet.cluster.raft.storage.identity import DataDirectory
from swarmlet.cluster.raft.storage.progress import NO_LINEAGE, Lineage, LogProgress, Relation, new_lineage
from swarmlet.cluster.raft.storage.raft_storage import RaftStorage
