"""Export a stack as Kubernetes manifests, so that users who outgrow swarmlet are not locked in.

The export does no I/O. Nothing is dropped silently: every Compose key without a Kubernetes equivalent produces a note.
"""

from swarmlet.workloads.kubernetes.document import Exported, Note, as_yaml
from swarmlet.workloads.kubernetes.manifests import to_kubernetes
