"""The replicated state machine: objects under keys, one revision counter, compare-and-swap transactions, changes.

Pure and deterministic: replicas that apply the same transactions at the same log indexes hold the same bytes.
The shape is etcd's (keys, revisions, transactions, compaction) and that of Kubernetes' API server.
"""

from swarmlet.cluster.store.codec import (
    UnreadableSnapshot,
    decode_transaction,
    encode_result,
    encode_transaction,
    other_format,
)
from swarmlet.cluster.store.history import Compacted
from swarmlet.cluster.store.limits import STORE_SIZE_BYTES_MAX, Quota, StoreFull, TransactionRefused, check_transaction
from swarmlet.cluster.store.objects import Change, StoredObject, TransactionResult
from swarmlet.cluster.store.store import Restoring, Store, StoreView
