"""Which node a new task goes to: filter, then score, in the form of Kubernetes' scheduler framework.

Pure. Rules: a filter refuses a node and says why; a score ranks the nodes that are left, lower is better;
equal nodes are told apart by name and id, so that the same question has the same answer on every peer.
"""

from swarmlet.workloads.scheduler.nodes import Cluster, NodeAccount, PlacementRequest
from swarmlet.workloads.scheduler.placement import ClusterCapacity, NodeVerdict, Placed, Unplaceable, explain
