"""One piece of work for each leader duty. A new duty needs an entry in `SCENARIOS`."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from swarmlet.agent.agent import Agent
from swarmlet.features.alerts.core.incidents import RESOLVED_MAX
from swarmlet.features.backup_records.records import records_of, repositories_of, tests_of
from swarmlet.features.images.catalog.garbage import Retention
from swarmlet.features.images.services import ImageServices
from swarmlet.model.activity import Activity, ActivityKind
from swarmlet.model.alerts import AlertRule, AlertSeverity, Incident
from swarmlet.model.authority import JoinToken
from swarmlet.model.backups import BackupRepository, RestoreTestMode, RestoreTestRun, RestoreTestStep, VolumeBackups
from swarmlet.model.clones import Clone, CloneStep, OriginalService, Restrictions
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.dns_names import DnsName
from swarmlet.model.frozen import StoredModel
from swarmlet.model.git import GitAttempt, TriedCommit
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import ServiceId
from swarmlet.model.images import ImageBlob
from swarmlet.model.machines import MachineOffer, NodePool, ProviderKind
from swarmlet.model.objects import Stack
from swarmlet.model.probation import REQUEST_RECORDS, Probation, RequestRecord
from swarmlet.model.reboots import Reboot
from swarmlet.model.releases.archives import StoredRelease
from swarmlet.model.releases.features import FEATURE_LEVEL
from swarmlet.model.releases.upgrades import Upgrade, UpgradeState
from swarmlet.model.secrets import Secret, SecretKind
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.model.updates import RepositoryWatch
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOperation
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from tests.features.backups.support import a_backup
from tests.workloads.controllers.certificates_builders import SEALED, an_order

DIGEST = "sha256:" + "0" * 64
REPOSITORY = BackupRepository(name="default", url="/backups", access=SEALED)
"""Its credentials cannot be decrypted, so the duties record an error without running restic."""


class Work(NamedTuple):
    """A change of the state that one duty must react to."""

    change: Transaction
    subject: str
    """A part of a key that the duty writes in response."""
    is_done: Callable[[ClusterState], object]


def storing(*objects: StoredModel) -> Transaction:
    return Transaction((), tuple(put(stored.key, stored) for stored in objects))


def deletion_of(garbage: StoredModel, *others: StoredModel) -> Work:
    return Work(storing(garbage, *others), garbage.key, lambda state: not state.revision_of(garbage.key))


async def a_new_service(leader: Agent, now: float) -> Work:
    service = ServiceSpec(name="web", template=TaskTemplate(image="web:1"), replicas=0)
    deploy = build_deploy(leader.cluster.state, StackSpec(name="new", services={"web": service}), now)
    return Work(deploy, "new.web", lambda state: "new.web" in state.rollouts)


async def a_deployment_without_an_outcome(_leader: Agent, now: float) -> Work:
    stack = Stack(name="empty", services=(), deployed_at=now, deployment=1)
    requested = Deployment(stack=stack.name, number=1, created_at=now)
    deployment = requested.with_status(DeploymentStatus.ROLLING_OUT, now, position=1, applied_at=now)

    def is_healthy(state: ClusterState) -> bool:
        return state.deployments[stack.name][1].value.status is DeploymentStatus.HEALTHY

    return Work(storing(stack, deployment), deployment.key, is_healthy)


async def a_record_of_an_earlier_release(_leader: Agent, now: float) -> Work:
    stack = Stack(name="watched", services=(), deployed_at=now, deployment=2)
    requested = Deployment(stack=stack.name, number=2, created_at=now)
    active = requested.with_status(DeploymentStatus.ROLLING_OUT, now, position=2, applied_at=now)
    deployment = active.with_status(DeploymentStatus.HEALTHY, now, probation=Probation(began_at=now, ends_at=now + 600))
    record = RequestRecord(stack=stack.name, deployment=1)

    def is_current(state: ClusterState) -> bool:
        return state.tables[REQUEST_RECORDS].objects[stack.name].value.deployment == deployment.number

    return Work(storing(stack, deployment, record), record.key, is_current)


async def a_removed_clone(_leader: Agent, now: float) -> Work:
    return deletion_of(Clone(name="copy", parent="shop", author="ada", created_at=now, data_at=now, step_since=now))


async def a_clone_that_is_too_open(leader: Agent, now: float) -> Work:
    service = ServiceSpec(name="web", template=TaskTemplate(image="web:1"), replicas=0)
    deploy = build_deploy(leader.cluster.state, StackSpec(name="open", services={"web": service}), now)
    restrictions = Restrictions(services={"web": OriginalService(allow_from=())})
    times = {"created_at": now, "data_at": now, "step_since": now}
    clone = Clone(name="open", parent="shop", restrictions=restrictions, author="ada", step=CloneStep.CREATED, **times)

    def is_restricted(state: ClusterState) -> bool:
        return state.services[ServiceId("open.web")].value.spec.allow_from is not None

    return Work(deploy.merge(storing(clone)), "open.web", is_restricted)


async def an_attempt_without_a_source(_leader: Agent, now: float) -> Work:
    commit = TriedCommit(hash="")
    return deletion_of(GitAttempt(stack="shop", source="shop", ref="main", commit=commit, inputs="", started_at=now))


async def no_feature_level(_leader: Agent, _now: float) -> Work:
    return Work(Transaction((), (Delete(FEATURE_LEVEL),)), FEATURE_LEVEL, lambda state: state.feature_level)


async def an_old_operation(_leader: Agent, _now: float) -> Work:
    fields = {"kind": OperationKind.SNAPSHOT, "step": OperationStep.DONE, "started_at": 0, "step_since": 0}
    return deletion_of(VolumeOperation(id="old", stack="shop", volumes=(), **fields))


async def a_removed_pool(_leader: Agent, _now: float) -> Work:
    offers = (MachineOffer(size="small", cpus=1, memory_bytes=1 << 30),)
    return deletion_of(NodePool(name="old", provider=ProviderKind.COMMAND, offers=offers, max_count=0, is_removed=True))


async def an_unused_blob(_leader: Agent, now: float) -> Work:
    uploads = {"shop/web": now - Retention().upload_s - 1}
    return deletion_of(ImageBlob(digest=DIGEST, size_bytes=1, copies=0, uploads=uploads))


async def a_blob_with_one_copy(leader: Agent, now: float) -> Work:
    digest = await leader.context.get(ImageServices).store.put(b"layer")
    holders = (leader.cluster.node_id,)
    blob = ImageBlob(digest=digest, size_bytes=5, holders=holders, uploads={"shop/web": now})
    return Work(storing(blob), blob.key, lambda state: len(state.image_blobs[blob.digest].value.holders) > 1)


async def an_obsolete_order(_leader: Agent, _now: float) -> Work:
    return deletion_of(an_order("shop.example.com"))


async def a_name_that_is_no_longer_followed(_leader: Agent, _now: float) -> Work:
    return deletion_of(DnsName(name="shop.example.com"))


async def too_many_incidents(_leader: Agent, now: float) -> Work:
    fields = {"rule": AlertRule.CRASH_LOOP, "severity": AlertSeverity.WARNING, "summary": "", "command": ""}
    incidents = [
        Incident(id=f"{number:08}", subject="shop.web", opened_at=now, resolved_at=now + number, **fields)
        for number in range(RESOLVED_MAX + 1)
    ]
    return deletion_of(*incidents)


async def an_old_event(_leader: Agent, _now: float) -> Work:
    return deletion_of(Activity(id="old", at=0, kind=ActivityKind.NODE, text="node old has joined"))


async def an_empty_backup_record(_leader: Agent, now: float) -> Work:
    return deletion_of(VolumeBackups(name="removed", stack="shop", created_at=now), REPOSITORY)


async def a_pending_test_restore(_leader: Agent, now: float) -> Work:
    test = RestoreTestRun(name="test-shop", stack="shop", set_id="set", mode=RestoreTestMode.FILES, step_since=now)

    def has_begun(state: ClusterState) -> bool:
        return all(stored.value.step is not RestoreTestStep.PENDING for stored in tests_of(state).values())

    return Work(storing(test, REPOSITORY), test.key, has_begun)


async def an_outdated_state_backup(_leader: Agent, now: float) -> Work:
    change = storing(REPOSITORY.model_copy(update={"state_outdated_at": now}))
    return Work(change, REPOSITORY.key, lambda state: repositories_of(state)["default"].value.state_error)


async def an_unchecked_backup(_leader: Agent, now: float) -> Work:
    record = VolumeBackups(name="data", stack="shop", created_at=now, backups=(a_backup("v", 1),))
    return Work(storing(record, REPOSITORY), record.key, lambda state: records_of(state)["data"].value.check_error)


async def a_discarded_backup(_leader: Agent, now: float) -> Work:
    kept, discarded = (a_backup("v", day, repository="removed") for day in (2, 1))
    record = VolumeBackups(name="data", stack="shop", created_at=now, backups=(kept,), discarded=(discarded,))
    return Work(storing(record), record.key, lambda state: not records_of(state)["data"].value.discarded)


async def an_aborted_upgrade(_leader: Agent, now: float) -> Work:
    release = StoredRelease(
        digest="0" * 64, size_bytes=1, id="r", version="1", feature_level=1, targets=(), manifest=""
    )
    times = {"settle_s": 1, "health_timeout_s": 1, "step_started_at": now}
    upgrade = Upgrade(id="u", release=release, state=UpgradeState.ROLLING_BACK, **times)
    return Work(storing(upgrade), upgrade.key, lambda state: state.upgrade and not state.upgrade.value.is_active)


async def a_reboot_of_a_removed_node(_leader: Agent, now: float) -> Work:
    reboot = Reboot(id="r", nodes=("gone",), node="gone", health_timeout_s=10, step_started_at=now)
    return Work(storing(reboot), reboot.key, lambda state: state.reboot and not state.reboot.value.is_active)


async def an_expired_join_token(_leader: Agent, _now: float) -> Work:
    return deletion_of(JoinToken(id="old", secret_hash="", root="", role=NodeRole.NODE, expires_at=0, uses=1))


async def an_unused_secret(_leader: Agent, _now: float) -> Work:
    return deletion_of(Secret(kind=SecretKind.SECRET, name="shop:password"))


async def an_unused_repository_watch(_leader: Agent, _now: float) -> Work:
    return deletion_of(RepositoryWatch(repository="registry.example.org/unused"))


SCENARIOS: dict[str, Callable[[Agent, float], Awaitable[Work]]] = {
    "deployments": a_deployment_without_an_outcome,
    "probation": a_record_of_an_earlier_release,
    "clones": a_removed_clone,
    "clone_restrictions": a_clone_that_is_too_open,
    "git": an_attempt_without_a_source,
    "leader": a_new_service,
    "members": no_feature_level,
    "volume_operations": an_old_operation,
    "autoscaler": a_removed_pool,
    "image_collection": an_unused_blob,
    "blob_repair": a_blob_with_one_copy,
    "certificates": an_obsolete_order,
    "dns_records": a_name_that_is_no_longer_followed,
    "alerts": too_many_incidents,
    "activity": an_old_event,
    "backup_schedule": an_empty_backup_record,
    "restore_tests": a_pending_test_restore,
    "state_backups": an_outdated_state_backup,
    "backup_checks": an_unchecked_backup,
    "backup_pruning": a_discarded_backup,
    "upgrade": an_aborted_upgrade,
    "reboot": a_reboot_of_a_removed_node,
    "ca": an_expired_join_token,
    "secrets": an_unused_secret,
    "updates": an_unused_repository_watch,
}
"""By the duty's name. Each is given the leader and the cluster time."""
