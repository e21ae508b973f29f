"""Collects the schema of everything that swarmlet stores, sends to other nodes or offers to clients."""

import re
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

import swarmlet
from recordings.schema import Schema
from swarmlet.api.routes import get_reply_model
from swarmlet.api.schema import ApiModel, Problem
from swarmlet.api.schema.stacks import PlanView
from swarmlet.cluster.gossip.core import codec as gossip_codec
from swarmlet.cluster.gossip.core import messages as gossip
from swarmlet.cluster.raft.core import codec as raft_codec
from swarmlet.cluster.store import codec as store_codec
from swarmlet.cluster.transport.rpc.declarations import DuplexRpc, Notification, Rpc, StreamRpc
from swarmlet.main.features import load_routes
from swarmlet.model import observed
from swarmlet.model.ids import Address
from swarmlet.model.kinds import KINDS
from swarmlet.model.releases import versions
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.volumes import CopyReport

GOSSIPED = {
    observed.FACTS_KEY: observed.NodeFacts,
    observed.NODE_PROBLEMS_KEY: observed.NodeProblems,
    observed.HOST_PORTS_KEY: observed.HostPorts,
    observed.EXCEEDED_LIMITS_KEY: observed.ExceededLimits,
    observed.HOST_PATHS_KEY: observed.HostPathReport,
    observed.PULLS_KEY: observed.NodePulls,
    observed.CONNECTIVITY_KEY: observed.NodeConnectivity,
    observed.DISTANCES_KEY: observed.NodeDistances,
    observed.TASK_KEY_PREFIX: observed.TaskStatus,
    observed.PROBLEM_KEY_PREFIX: observed.ServiceProblem,
    observed.CANARY_KEY_PREFIX: observed.CanaryCounts,
    observed.VOLUME_KEY_PREFIX: CopyReport,
    observed.POOL_DECISIONS_KEY: observed.PoolDecisions,
    observed.USAGE_KEY: observed.NodeUsage,
    observed.USES_KEY: observed.ServiceUseCounts,
    observed.STATE_HASHES_KEY: observed.StateHashes,
    observed.LEVEL_KEY: FeatureLevel,
}
"""The gossiped models, by record key or key prefix."""
ENCRYPTED_TYPES = {
    "api.schema.stacks": "DeployRequest",
    "features.deployments.plan.inputs": "_StoredInputs",
    "model.alerts": "ReceiverAddress",
    "model.git": "PrivateGitKeys",
    "workloads.encryption.sources": "StackSource",
}
"""The types in encrypted values of the store, by module. Every voter decodes them."""
OTHER_TYPES = {
    "api.access.browser_sessions": "_Record BrowserLogin",
    "cluster.audit.records": "AuditRecord",
    "cluster.pki.joining": "JoinGreeting JoinRequest JoinResponse",
    "cluster.pki.trust_file": "TrustBundle",
    "cluster.raft.core.durable": "Entry HardState Membership",
    "cluster.raft.storage.progress": "LogProgress LogLineage",
    "cluster.recovery.backup_file": "BackupHeader",
    "cluster.store.objects": "StoredObject TransactionResult",
    "cluster.transport.mux.frames": "FrameKind ResetReason",
    "dataplane.proxy.relay": "RelayHeader",
    "features.deployments.core.log": "DeploymentLog",
    "features.deployments.logs": "StoredLog",
    "features.diagnosis.crashes.archive": "CrashIndexEntry",
    "features.logs.archive": "Cursor Lines",
    "features.machines.upgrade.protocol": "GuardStatus",
    "features.metrics.history.points": "Point",
    "features.volumes.storage.marker": "Marker",
    "features.volumes.storage.replication": "Inventory SyncOffer",
    "features.volumes.storage.rsync": "Offer Status Digest",
    "model.backups": "RepositoryAccess Manifest",
    "model.bundles": "Listing BundleIndex",
    "model.evidence": "TaskEvidence",
    "network.routing.ceded_ports": "CededLoopback",
    "node.config.live": "AppliedSettings",
    "node.exec.frames": "FrameType",
}
"""The types in files, in other encrypted values and on streams, which no declaration names, by module."""
RECORDED_MODULES = {"features.deployments.plan.inputs": "features.deployments.inputs"}
"""The names by which the recordings know the modules that have moved. A module's path is no part of a format."""
GOSSIP_SAMPLES = (
    gossip.Ping(1, "a"),
    gossip.PingRequest(1, "a", Address("10.0.0.1", 2)),
    gossip.Ack(1),
    gossip.Nack(1),
    gossip.Member("a", "b", Address("10.0.0.1", 1), 2, 3, gossip.VersionRange(4, 5), signature=b"c"),
    gossip.LivenessVerdict("a", observed.Liveness.DEAD, 1, 2, "b", b"c"),
    gossip.Record("a", 1, 2, "b", b"c", b"d"),
    gossip.Digest((gossip.DigestEntry("a", 1, 2, 3, 4, 5),)),
)
"""Gossip's fields have no names on the wire, so only encoded messages show their order."""


def collect_schema() -> Schema:
    schema = Schema()
    for prefix, kind in KINDS.items():
        schema.add(f"store {prefix}", kind.model)
    for key, model in GOSSIPED.items():
        schema.add(f"gossip record {key}", model)
    for label, types in (("encrypted", ENCRYPTED_TYPES), ("encoded", OTHER_TYPES)):
        for module, names in types.items():
            recorded_module = RECORDED_MODULES.get(module, module)
            for name in names.split():
                schema.add(f"{label} {recorded_module} {name}", getattr(import_module(f"swarmlet.{module}"), name))
    _add_codecs(schema)
    _add_endpoints(schema)
    package = Path(swarmlet.__file__).parent
    for file in sorted(package.rglob("*.py")):
        declares = r"Rpc\(|Notification\(" + (r"|\nclass " if "commands" in str(file.relative_to(package)) else "")
        if re.search(declares, file.read_text()):  # importing all modules is slow
            module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            for value in vars(import_module(module)).values():
                _add_declaration(schema, value)
    return schema


def _add_codecs(schema: Schema) -> None:
    schema.add("raft command", store_codec._TRANSACTION.type)
    schema.add("raft result", store_codec._RESULT.type)
    for number, (message, decoder) in raft_codec._DECODERS.items():
        schema.add(f"raft message {number}", Literal[schema.define(message, is_fixed_array=True)])
        schema.add(f"raft message {number} fields", decoder.type)
    for number, decoder in gossip_codec._DECODERS.items():
        schema.add(f"gossip message {number:d}", decoder.type)
    for sample in GOSSIP_SAMPLES:
        schema.add(f"gossip sample {type(sample).__name__}", Literal[gossip_codec.encode_message(sample).hex()])
    schema.add("gossip exchange", gossip_codec._EXCHANGE_DECODER.type)
    schema.add("gossip liveness codes", Literal[" ".join(gossip_codec.LIVENESS_CODES)])
    schema.add("gossip encryption version", Literal[versions.GOSSIP_ENCRYPTION_VERSION])
    for name, number in vars(versions).items():
        if name.endswith("_FORMAT"):
            schema.add(f"format number {name}", Literal[number])
    for name, (lowest, highest) in {"gossip": versions.GOSSIP_VERSIONS, "rpc": versions.PEER_STREAM_VERSIONS}.items():
        for version in range(lowest, highest + 1):
            schema.add(f"{name} version {version}", None)


def _add_endpoints(schema: Schema) -> None:
    schema.add("api problem", Problem)
    schema.add("api plan", PlanView)
    for endpoint in (route.endpoint for routes in load_routes() for route in routes.items):
        name = f"api {endpoint.method} {endpoint.path}"
        schema.add(name, get_reply_model(endpoint) or bytes)
        for part in ("body", "query"):
            if model := getattr(endpoint, part):
                schema.add(f"{name} {part}", model)
        if endpoint.dry_run:
            schema.add(f"{name} dry run", Literal[endpoint.dry_run.name])


def _add_declaration(schema: Schema, value: Any) -> None:
    """Add a module's constant if it is an RPC or a table of RPCs, and its class if a command prints it."""
    for rpc in value.values() if type(value) is dict else [value]:
        if isinstance(rpc, Rpc | StreamRpc | DuplexRpc | Notification):
            schema.add(f"rpc {rpc.name}", Literal[type(rpc).__name__])
            for part in ("request", "response", "item"):
                if hasattr(rpc, part):
                    schema.add(f"rpc {rpc.name} {part}", getattr(rpc, part))
    if isinstance(value, type) and ApiModel in value.__mro__ and ".commands" in value.__module__:
        schema.add(f"cli {value.__name__}", value)
