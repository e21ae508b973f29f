"""A voter's API whose store has objects of most kinds, for tests that call every command or every endpoint.

No duty and no node runs, so the store changes only if a request changes it. The stack `bank` has the most objects,
and `shop` is deployed last. Of the four nodes, `node3` belongs to a pool and `node4` is down.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from lab.openid import CLIENT_ID, an_openid_provider
from lab.signing import KEY, public_pem
from swarmlet.client import ApiClient
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.machines.release.upload import upload_release
from swarmlet.features.machines.upgrade.core import Member, Survey
from swarmlet.features.machines.upgrade.driver import UpgradeDriver
from swarmlet.features.machines.upgrade.protocol import NodeReport
from swarmlet.model.activity import Activity, ActivityKind
from swarmlet.model.alerts import AlertRule, AlertSeverity, AlertSilence, Incident
from swarmlet.model.backups import BackupRepository, VolumeBackups
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.dns_names import DnsName
from swarmlet.model.frozen import StoredModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.machines import Machine, MachineOffer, MachineState, NodePool, ProviderKind
from swarmlet.model.objects import Node, Service, Task
from swarmlet.model.observed import Health, Liveness, Phase, TaskStatus
from swarmlet.model.revisions import Revision, Rollout
from swarmlet.model.scans import ImageScan
from swarmlet.model.service.job import JobRun, RunTrigger
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put
from swarmlet.model.updates import ImageUpdate
from swarmlet.model.volumes import CopyReport, CopyRole, OperationKind, SnapshotInfo, Volume, VolumeOperation
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN
from tests.e2e.api_valid_requests import CHAIN, CSR, OBJECTS
from tests.e2e.test_bootstrap import write_release
from tests.features.backups.support import a_backup
from tests.features.images.registry.registry_builders import Registry
from tests.workloads.controllers.certificates_builders import SEALED, a_certificate
from tests.workloads.controllers.controllers_builders import an_observed_node

TASK, FAILING_TASK = "0123456789ab", "ba9876543210"
RUN, OPERATION, BACKUP = "run000000001", "op0000000001", "00000001"
BANK = """
services:
  teller:
    image: example.invalid/teller:1
    environment: {DSN: hunter2}
    volumes: ['ledger:/data']
    secrets: [pin]
    configs: [rates]
    x-swarmlet: {ingress: {host: bank.example, port: 80}}
  rolling: {image: example.invalid/teller:1}
  crowded: {image: example.invalid/teller:1, scale: 3}
  stopped: {image: example.invalid/teller:1}
  interest: {image: example.invalid/teller:1, x-swarmlet: {job: {schedule: '@yearly', concurrency: allow}}}
volumes: {ledger: {name: ledger}}
secrets: {pin: {file: pin}}
configs: {rates: {content: hunter2}}
"""
ROLLOUTS = {"bank.teller": "done", "bank.crowded": "done", "bank.rolling": "running", "paused.web": "paused"}
OFFER = {"size": "small", "cpus": 1, "memory_bytes": 2**30}
PROVIDER = {"provider": "command", "settings": {"command": ["echo", json.dumps({"offers": [OFFER], "servers": []})]}}
SETUP_REQUESTS = {
    **{f"PUT {path.format(**valid['path_parameters'])}": valid["body"] for path, valid in OBJECTS.items()},
    "PATCH policies/bank": {"level": "baseline"},
    "PUT policies/bank/host-paths": {"path": "/srv"},
    "PUT policies/bank/exceptions/devices": {"owner": "ada", "duration_s": 3600},
    "PATCH stacks/bank/env": {"values": {"VAULT_CODE": "hunter2"}},
    "POST secrets/spare": {"value": "AAAA", "stacks": ["bank"]},
    "POST configs/spare": {"value": "AAAA", "stacks": ["bank"]},
    "PATCH settings": {"values": {"alerts.disk_hours": "5"}},
    "PUT receivers/ops": {"address": {"kind": "webhook", "url": "https://127.0.0.1:1/"}},
    "PUT backup-repositories/default": {"access": {"url": "/backups"}},
    "PUT nodes/node4/drain": {},
    "POST stacks/bank/stop": {"services": ["stopped"]},
    "PUT services/bank.teller/one-offs/once": {"command": ["hunter2"]},
}


@dataclass
class PopulatedCluster:
    api: GuardedApi
    files: Path
    """The files that commands read."""
    issuer: str = ""
    join_token: str = ""

    @property
    def state(self) -> ClusterState:
        return self.api.agent.consensus.replica.state

    def dump(self) -> object:
        """Return the store's revision and content."""
        store = self.api.agent.consensus.store
        return store.revision, list(store.scan(""))

    async def store(self, *objects: StoredModel) -> None:
        await self.api.agent.consensus.submit(Transaction((), tuple(put(stored.key, stored) for stored in objects)))

    async def send(self, line: str, body: object) -> Any:
        status, text = await self.api.ask(TOKEN, line.replace(" ", " /v1/"), json=body)
        assert status == 200, (line, text)
        return json.loads(text)


@asynccontextmanager
async def a_cluster_with_workloads(directory: Path) -> AsyncIterator[PopulatedCluster]:
    """Yield a cluster with nodes, stacks and volumes, which needs no removable feature."""
    async with a_guarded_api(directory / "data") as api:
        await api.agent.consensus.read_barrier()
        cluster = PopulatedCluster(api, directory)
        await _add_nodes(cluster)
        await _add_bank(cluster)
        _report_node_states(cluster)
        yield cluster


@asynccontextmanager
async def a_populated_cluster(directory: Path) -> AsyncIterator[PopulatedCluster]:
    (files := directory / "files").mkdir()
    async with a_guarded_api(directory / "data") as api, an_openid_provider(files) as provider:
        await api.agent.consensus.read_barrier()
        cluster = PopulatedCluster(api, files, provider.issuer)
        _write_files(files, provider.ca)
        await _add_blobs(cluster)
        await _add_nodes(cluster)
        await _add_bank(cluster)
        await cluster.send(
            "PUT oidc", {"client": {"issuer": provider.issuer, "client_id": CLIENT_ID, "ca": provider.ca}}
        )
        for line, body in SETUP_REQUESTS.items():
            await cluster.send(line, body)
        await _add_cluster_objects(cluster)
        _report_node_states(cluster)
        assert (await api.deploy(TOKEN, "shop"))[0] == 200
        yield cluster


def _write_files(directory: Path, provider_ca: str) -> None:
    pool = PROVIDER | {"max_count": 2}
    contents = {
        "compose.yaml": "services: {web: {image: 'example.invalid/web:2'}}",
        "build.yaml": "services: {web: {build: .}}",
        "Dockerfile": "FROM scratch",
        "value": "a new value",
        "provider.yaml": json.dumps(PROVIDER),
        "pool.yaml": json.dumps(pool),
        "ca.pem": provider_ca,
        "chain.pem": CHAIN,
        "key.pem": key_pem(KEY).decode(),
        "public.pem": public_pem(),
        "request.pem": CSR,
    }
    for name, text in contents.items():
        (directory / name).write_text(text)


async def _add_blobs(cluster: PopulatedCluster) -> None:
    """Push an image and a release, while there are no other nodes that would have to store copies."""
    registry = Registry(cluster.api.session, TOKEN)
    await registry.push_blob("bank/teller", b"unused")
    manifest = await registry.push_image("bank/teller", b"hunter2", "1")
    await cluster.store(ImageScan(repository="swarmlet.internal/bank/teller", digest=compute_digest(manifest)))
    client = ApiClient(str(cluster.api.address), TOKEN)
    await asyncio.to_thread(upload_release, client, write_release(cluster.files / "old.tar"), make_current=True)
    write_release(cluster.files / "new.tar", code="b")


async def _add_nodes(cluster: PopulatedCluster) -> None:
    founder = cluster.state.identities[NODE].value
    await cluster.store(Node(id=NODE, name="node1", status="up", status_since=0))
    for name, role, status in (
        ("node2", NodeRole.VOTER, "up"),
        ("node3", NodeRole.NODE, "up"),
        ("node4", NodeRole.NODE, "down"),
    ):
        identity = founder.model_copy(update={"node": name, "name": name, "role": role})
        node = Node(id=name, name=name, status=status, status_since=0, is_worker=role is NodeRole.NODE)
        await cluster.store(identity, node)
    _report_node_states(cluster)

    async def survey() -> Survey:
        member = Member("node1", NodeReport(release="old", target=("3.11", "amd64"), is_in_sync=True))
        return Survey({NODE: member}, frozenset({NODE}), NODE, time.time())

    cluster.api.agent.provide(SimpleNamespace(survey=survey), UpgradeDriver)  # there are no agents to poll


async def _add_bank(cluster: PopulatedCluster) -> None:
    now, state = time.time(), cluster.state
    await cluster.send("PUT stacks/bank", {"compose": BANK, "contents": {"pin": "aHVudGVyMg=="}})
    teller, job = state.services["bank.teller"].value, state.services["bank.interest"].value
    for stack in ("paused", "failing"):
        assert (await cluster.api.deploy(TOKEN, stack))[0] == 200
    for image in ("example.invalid/web:1", "example.invalid/web:2"):
        await cluster.send("PUT stacks/updated", {"compose": f"services: {{web: {{image: '{image}', scale: 0}}}}"})
    await cluster.send("POST stacks/updated/clones", {"name": "bank-copy"})
    await cluster.send(
        "PUT stacks/bank/git", {"options": {"url": "https://git.invalid/bank.git"}, "checks_access": False}
    )
    for service_id, rollout_state in ROLLOUTS.items():
        service = state.services[service_id].value
        former = service.spec.model_copy(update={"template": service.spec.template.model_copy(update={"user": "1"})})
        await cluster.store(
            Revision(service=service.id, number=1, revision="former", spec=former, started_at=0, outcome="healthy"),
            Revision(service=service.id, number=2, revision=service.revision, spec=service.spec, started_at=0),
            Rollout(service=service.id, number=2, revision=service.revision, started_at=now, state=rollout_state),
        )

    ledger = _a_volume("ledger", options={"backup": {}})
    unused, locked = _a_volume("bank_unused"), _a_volume("closed_data", stack="closed", lock="token")
    replicated = _a_volume("bank_copied", volume_class="btrfs", node="node4", replica_nodes=("node2",))
    busy = _a_volume("bank_busy", operation=OPERATION)
    times = {"started_at": now, "step_since": now}
    operation = VolumeOperation(
        id=OPERATION, kind=OperationKind.MOVE, stack="bank", volumes=(busy.ref,), source=NODE, target="node2", **times
    )
    backups = VolumeBackups(name="ledger", stack="bank", created_at=0, backups=(a_backup("ledger", 1, set_id=BACKUP),))
    await cluster.store(ledger, unused, locked, replicated, busy, operation, backups)

    await cluster.store(
        _a_task(TASK, teller, volumes={"ledger": ledger.ref}),
        _a_task("0" * 12, state.services["bank.rolling"].value),
        _a_task(FAILING_TASK, state.services["failing.web"].value),
        *(_a_task(f"{slot:012}", state.services["bank.crowded"].value, slot) for slot in (1, 2, 3)),
    )
    first = state.deployments["bank"][1].value
    images = {age: f"example.invalid/teller:1@{compute_digest(age.encode())}" for age in ("old", "new")}
    updated = {"status": DeploymentStatus.HEALTHY, "updates": (ImageUpdate(service="teller", **images),)}
    await cluster.store(first.model_copy(update=updated))
    held = await cluster.send(
        "PUT stacks/bank",
        {"compose": BANK.replace("ledger:/data", "ledger:/moved"), "contents": {"pin": "aHVudGVyMg=="}},
    )
    assert (held["deployment"], held["status"]) == (2, "held")
    fields = {"revision": job.revision, "policy": job.spec.job, "cause": RunTrigger.REQUEST}
    alert = {"rule": AlertRule.CRASH_LOOP, "severity": AlertSeverity.WARNING, "summary": "hunter2", "command": ""}
    await cluster.store(
        JobRun(id=RUN, service=job.id, number=1, created_at=now, **fields),
        Incident(id="incident", subject=teller.id, stack="bank", opened_at=now, **alert),
        Activity(id="entry", at=now, stack="bank", kind=ActivityKind.CRASH, text="a task of bank.teller crashed"),
    )


def _a_task(id_: str, service: Service, slot: int = 1, **fields: object) -> Task:
    fields |= {"service": service.id, "revision": service.revision, "template": service.spec.template}
    return Task(id=id_, slot=slot, node=NODE, created_at=0, **fields)


def _a_volume(name: str, **fields: object) -> Volume:
    return Volume(name=name, id=name, created_at=0, is_provisioned=True, **{"stack": "bank", "node": NODE} | fields)


async def _add_cluster_objects(cluster: PopulatedCluster) -> None:
    await cluster.api.issue("viewer")
    cluster.join_token = (await cluster.send("POST join-tokens", {}))["id"]
    offer = MachineOffer(**OFFER)
    await cluster.store(
        NodePool(name="workers", provider=ProviderKind.COMMAND, offers=(offer,), max_count=1),
        Machine(id="node3", pool="workers", offer=offer, state=MachineState.JOINED, since=0, reason="", node="node3"),
        BackupRepository(name="foreign", url="/foreign", access=SEALED, is_read_only=True),
        DnsName(name="bank.example", addresses=("192.0.2.1",)),
        AlertSilence(id="quiet", expires_at=time.time() + 3600, created_by="ada"),
        a_certificate("bank.example"),
    )


def _report_node_states(cluster: PopulatedCluster) -> None:
    """Set the observed state, as the nodes would by gossip."""
    state, now = cluster.state, time.time()
    snapshots = (SnapshotInfo(name="monday", created_at=0, epoch=1),)
    primary = CopyReport(role=CopyRole.PRIMARY, epoch=1, has_data=True, snapshots=snapshots)
    replica = CopyReport(role=CopyRole.REPLICA, epoch=1, synced_at=now)
    for node in (stored.value for stored in state.nodes.values()):
        volumes = [stored.value for stored in state.volumes.values()]
        copies = {volume.id: primary for volume in volumes if volume.node == node.id}
        copies |= {volume.id: replica for volume in volumes if node.id in volume.replica_nodes}
        tasks = {task.id: _a_status(task) for task in state.tasks_on(node.id)}
        observed = an_observed_node(node.name, Liveness.ALIVE if node.status == "up" else Liveness.DEAD)
        cluster.api.agent.membership._store_node(replace(observed, id=node.id, volumes=copies, tasks=tasks))


def _a_status(task: Task) -> TaskStatus:
    phase = Phase.BACKOFF if task.id == FAILING_TASK else Phase.RUNNING
    return TaskStatus(task=task.id, service=task.service, revision=task.revision, phase=phase, health=Health.HEALTHY)
