"""A cluster of several nodes backs up every stack unasked, within bounds, and without getting in anybody's way."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.features.backup_records.problems import describe_problems
from swarmlet.features.backup_records.records import records_of, repositories_of
from swarmlet.features.backups.calls import FileCall
from swarmlet.features.backups.core.access import volume_path
from swarmlet.features.backups.core.automatic import build_retirement, wants_default_repository
from swarmlet.features.backups.core.requests import build_backup_request, build_backup_restore, build_repository_removal
from swarmlet.features.backups.core.saved_states import find_save_time
from swarmlet.features.backups.core.space import NodeSpace, Spaces
from swarmlet.features.backups.disk_share import DiskShare, ShareExhausted
from swarmlet.features.backups.node_repository import RepositoryServer
from swarmlet.features.volumes.losses import describe_retained_data, list_retained_losses
from swarmlet.features.volumes.storage.helper.manifest import compute_manifest
from swarmlet.model.backups import AUTOMATIC_SETTING, BackupPolicy, BackupRequest
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.service.placement import HOSTNAME, Constraint, Placement
from swarmlet.model.settings import Setting
from swarmlet.model.spec import Mount, MountKind
from swarmlet.model.transaction import build_write
from swarmlet.model.volume_claims import claims_of
from swarmlet.model.volumes import VolumeClass, VolumeOptions
from tests.features.backups.support import (
    DATA,
    DAY_S,
    A,
    B,
    C,
    D,
    add_volume,
    automatic_cluster,
    change_service,
    lead,
    problem_kinds,
    problems,
    record,
    report,
    start_run,
    status_lines,
    upgrade,
)
from tests.features.volumes.core.simulation import SERVICE, STACK, Simulation

GIB = 1 << 30
HOUR_S = 3600


def back_up(sim: Simulation, count: int, size_bytes: int = 1) -> None:
    for _ in range(count):
        report(sim, start_run(sim), size_bytes=size_bytes)


def measure(sim: Simulation, *, used_gib: float = 0, free_gib: float = 50) -> dict[NodeId, NodeSpace]:
    """Return measurements of disks of 100 GiB, of which the backups get 20."""
    return dict.fromkeys(sim.hosts, NodeSpace(int(used_gib * GIB), int(free_gib * GIB), 100 * GIB))


def prune(sim: Simulation) -> None:
    for stored in list(records_of(sim.state).values()):
        sim.commit(stored.build_update(discarded=()))


def thin_fully(sim: Simulation, spaces: Spaces) -> None:
    while lead(sim, spaces=spaces).discarded:
        prune(sim)


def remove_nodes(sim: Simulation, *nodes: NodeId) -> None:
    for node in nodes:
        sim.commit(sim.state.nodes[node].build_delete())
        del sim.hosts[node]
        if identity := sim.state.identities.get(node):
            sim.commit(identity.build_update(is_removed=True))


def admit(sim: Simulation, roles: dict[NodeId, NodeRole]) -> None:
    for node, role in roles.items():
        keys = PublicKeys(signing="", wrapping="")
        identity = NodeIdentity(node=node, name=node, role=role, keys=keys)
        sim.commit(build_write(identity, sim.state.identities.get(node)))


def test_the_repository_is_created_once_a_second_node_has_joined_and_all_are_upgraded() -> None:
    sim = Simulation(1, replicas=(1,), is_scripted=True)
    sim.settle()
    assert not wants_default_repository(sim.state)
    second = sim.state.nodes[B].value
    remove_nodes(sim, B, C, D)
    upgrade(sim)
    assert not wants_default_repository(sim.state) and "Nothing is backed up" in status_lines(sim)[0]

    sim.commit(build_write(second, None))

    assert wants_default_repository(sim.state) and "about to begin" in status_lines(sim)[0]


def test_turning_it_off_lasts_beyond_a_requested_backup_and_ends_its_alerts() -> None:
    sim = automatic_cluster()
    back_up(sim, 1)
    report(sim, start_run(sim), error="no route")

    sim.commit(build_write(Setting(name=AUTOMATIC_SETTING, value="false"), None))

    assert (lead(sim, 3 * DAY_S).run, problems(sim)) == (None, "")
    assert find_save_time(sim.state, repositories_of(sim.state)["default"].value, sim.now) == float("inf")
    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up(sim, 1)
    assert lead(sim, 3 * DAY_S).run is None
    assert "The data of shop is not backed up." in status_lines(sim)[0]


def test_a_removed_repository_does_not_return() -> None:
    sim = automatic_cluster()
    back_up(sim, 1)

    assert sim.commit(build_repository_removal(sim.state, "default"))

    assert not wants_default_repository(sim.state) and "Nothing is backed up" in status_lines(sim)[0]


def test_another_destination_gets_a_backup_at_once_and_the_earlier_ones_expire_in_its_favour() -> None:
    sim = automatic_cluster()
    back_up(sim, 2)
    start_run(sim)
    stored = repositories_of(sim.state)["default"]

    bucket = stored.build_update(url="s3:example.org/bucket", is_automatic=False)
    assert sim.commit(build_retirement(sim.state, stored.value).merge(bucket))

    sim.step(60)
    assert {backup.repository for backup in record(sim).backups} == {"automatic"}
    assert build_backup_restore(sim.inputs, DATA, "latest").operation
    run = lead(sim).run
    assert run is not None and (run.repository_nodes, run.is_unasked, run.is_tested) == ((NO_NODE,), False, True)
    report(sim, run)
    for _ in range(4):
        lead(sim, DAY_S)
        back_up(sim, 1)
    prune(sim)
    lead(sim)
    assert list(repositories_of(sim.state)) == ["default"]


def test_with_two_nodes_each_has_all_of_every_set() -> None:
    sim = automatic_cluster()
    remove_nodes(sim, C, D)
    add_volume(sim, "uploads", B)

    back_up(sim, 2)

    for volume in (DATA, "uploads"):
        assert [backup.nodes for backup in record(sim, volume).backups] == [[A, B], [A, B]]


def test_at_the_bound_the_oldest_sets_go_first_and_the_backup_follows() -> None:
    sim = automatic_cluster()
    back_up(sim, 9)
    tested, *others = record(sim).backups

    thinned = lead(sim, HOUR_S, measure(sim, used_gib=20))

    assert (thinned.run, thinned.discarded, thinned.backups) == (None, (others[0],), (tested, *others[1:]))
    prune(sim)
    assert lead(sim, spaces=measure(sim, used_gib=18)).run is not None


def test_thinning_spares_the_requested_the_tested_the_last_sound_and_the_newest_backup() -> None:
    sim = automatic_cluster()
    back_up(sim, 2, 9 << 20)
    sim.commit(build_backup_request(sim.state, STACK, BackupRequest(), sim.now))
    back_up(sim, 3, 9 << 20)
    back_up(sim, 2, 1)
    tested, _, requested, _, sound, _, newest = record(sim).backups
    sim.now += HOUR_S

    thin_fully(sim, measure(sim, used_gib=20))

    assert record(sim).backups == (tested, requested, sound, newest) and record(sim).run is None
    assert "The data of shop has had no backup since" in status_lines(sim)[0]
    sim.now += 2 * HOUR_S + 60
    assert "overdue" in problem_kinds(sim)


def test_a_disk_that_is_too_full_for_thinning_to_help_loses_no_backup() -> None:
    sim = automatic_cluster()
    back_up(sim, 5)

    blocked = lead(sim, HOUR_S, measure(sim, used_gib=1, free_gib=5))

    assert (len(blocked.backups), blocked.run) == (5, None) and "It does not fit" in blocked.obstacle


def test_a_backup_that_a_node_has_refused_makes_room_for_its_retry() -> None:
    sim = automatic_cluster()
    back_up(sim, 5)
    report(sim, start_run(sim), error="no more room")
    space = NodeSpace(15 * GIB, 50 * GIB, 100 * GIB, demands={f"volumes/{STACK}/{DATA}": 10 * GIB})

    assert lead(sim, HOUR_S, dict.fromkeys(sim.hosts, space)).discarded


def test_a_full_node_is_passed_over_without_endless_backups() -> None:
    sim = automatic_cluster()
    spaces = measure(sim, free_gib=1) | {D: measure(sim)[D]}

    run = lead(sim, spaces=spaces).run

    assert run is not None and run.repository_nodes == (D,)
    report(sim, run)
    assert lead(sim, 60, spaces).run is None
    assert "may not survive" in " ".join(describe_problems(sim.state, sim.now))


@pytest.mark.parametrize("cause", ["It does not fit", "restic is not installed on a", "No other node is up"])
def test_a_stack_that_cannot_be_backed_up_is_left_alone_and_status_says_why(cause: str) -> None:
    sim = automatic_cluster()
    spaces = measure(sim, free_gib=1 if "fit" in cause else 50)
    if "restic" in cause:
        spaces[A] = NodeSpace(0, 50 * GIB, 100 * GIB, has_restic=False)
    if "other node" in cause:
        change_service(sim, placement=Placement(constraints=(Constraint(attribute=HOSTNAME, value=A),)))

    lead(sim, spaces=spaces)
    lead(sim, 3 * DAY_S, spaces)

    assert (record(sim).run, sim.operations, problems(sim)) == (None, [], "")
    assert status_lines(sim)[0].startswith(f"The data of shop has no backup. {cause}")
    change_service(sim, placement=Placement())
    assert lead(sim, spaces=measure(sim)).run is not None and status_lines(sim) == []


def test_a_backup_key_is_not_bound_to_the_share() -> None:
    sim = automatic_cluster()
    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(backup=BackupPolicy())))

    run = lead(sim, spaces=measure(sim, used_gib=20)).run

    assert run is not None and not run.is_unasked


def test_a_node_refuses_data_beyond_the_share(tmp_path: Path) -> None:
    share = DiskShare()
    space = share.measure(tmp_path)
    with (tmp_path / "pack").open("wb") as pack:
        pack.truncate(space.share_bytes)

    with pytest.raises(ShareExhausted):
        share.admit(tmp_path, "volumes/shop/data", "run", 1000)

    assert share.measure(tmp_path).demands == {"volumes/shop/data": 2000}


def test_a_node_expects_changes_only_after_two_backups_have_had_them(tmp_path: Path) -> None:
    share = DiskShare()
    demands = []

    for run, size_bytes in enumerate((5000, 10, 300, 400)):
        share.admit(tmp_path, "volumes/shop/data", str(run), size_bytes)
        demands += share.measure(tmp_path).demands.values()

    assert demands == [0, 20, 20, 600]


def test_automatic_backups_hold_a_node_only_with_a_volume_s_last_copy() -> None:
    sim = automatic_cluster()
    admit(sim, dict.fromkeys(sim.hosts, NodeRole.VOTER))
    back_up(sim, 2)
    first, second = record(sim).backups[-1].nodes
    start_run(sim)
    assert describe_retained_data(sim.state, sim.observed) == {}

    remove_nodes(sim, first)

    assert describe_retained_data(sim.state, sim.observed)[second] == [f"backups of volume {DATA}"]
    assert [loss.is_only_copy for loss in list_retained_losses(sim.inputs, second)] == [True]


def test_removing_a_node_with_the_last_copy_of_older_automatic_backups_needs_no_force() -> None:
    sim = automatic_cluster()
    admit(sim, dict.fromkeys(sim.hosts, NodeRole.VOTER))
    back_up(sim, 1)
    first, second = record(sim).backups[-1].nodes
    remove_nodes(sim, first)

    back_up(sim, 1)

    assert second not in describe_retained_data(sim.state, sim.observed)
    assert [loss.is_only_copy for loss in list_retained_losses(sim.inputs, second)] == [False]


def test_a_cluster_that_has_shrunk_to_one_node_says_so_without_an_alert() -> None:
    sim = automatic_cluster()
    remove_nodes(sim, C, D)
    back_up(sim, 1)

    remove_nodes(sim, B)

    assert (lead(sim, 3 * DAY_S).run, problems(sim)) == (None, "")
    assert "The data of shop is not backed up." in status_lines(sim)[0]


@pytest.mark.parametrize(("role", "is_asked_for"), [(NodeRole.VOTER, False), (NodeRole.NODE, True)])
def test_the_password_must_be_exported_only_if_one_lost_node_would_take_it(role: NodeRole, is_asked_for: bool) -> None:
    sim = automatic_cluster()
    remove_nodes(sim, C, D)
    admit(sim, {A: NodeRole.VOTER, B: role})

    back_up(sim, 1)

    assert ("repository password default" in " ".join(describe_problems(sim.state, sim.now))) == is_asked_for


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({"pg/postmaster.pid": b"1", "pg/base/5/16384": b"rows", "pg/base/5/16384_init": b""}, 1),
        ({"space/PG_17_202406281/5/16384": b"rows", "space/PG_17_202406281/5/16384_init": b""}, 1),
        ({"pg/postmaster.pid": b"1", "pg/base/5/16384": b"", "pg/base/5/16384_init": b""}, 0),
        ({"pg/postmaster.pid": b"1", "pg/base/5/16384": b"index", "pg/base/5/16384_init": b"page"}, 0),
        ({"pg/base/5/16384": b"rows", "pg/base/5/16384_init": b""}, 0),
    ],
    ids=["table", "tablespace", "empty", "index", "shut-down"],
)
def test_unlogged_tables_with_rows_are_counted(tmp_path: Path, files: dict[str, bytes], count: int) -> None:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)

    assert compute_manifest(tmp_path, ())["unlogged_table_count"] == count


def test_status_names_the_unlogged_tables_that_a_backup_lacks() -> None:
    sim = automatic_cluster()
    back_up(sim, 1)
    (backup,) = record(sim).backups
    manifest = backup.manifest.model_copy(update={"unlogged_table_count": 1})

    sim.commit(records_of(sim.state)[DATA].build_update(backups=(backup.model_copy(update={"manifest": manifest}),)))

    assert f"lacks the rows of PostgreSQL's unlogged tables in {DATA}" in status_lines(sim)[0]


@pytest.mark.parametrize("policy", [None, BackupPolicy()])
def test_status_names_a_host_path_that_declared_backups_lack(policy: BackupPolicy | None) -> None:
    sim = automatic_cluster()
    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(backup=policy)))
    service = sim.state.services[SERVICE]
    mounts = (*service.value.spec.template.mounts, Mount(kind=MountKind.BIND, source="/srv/b", target="/b"))
    sim.commit(service.build_update(spec=service.value.spec.with_mounts(mounts)))
    for claim in claims_of(sim.state, sim.state.services[SERVICE].value, 1, A):
        if claim.host_path:
            fields = {"name": claim.name, "id": "host", "volume_class": VolumeClass.HOST, "options": VolumeOptions()}
            sim.state = sim.state.after(build_write(sim.volume().model_copy(update=fields), None))

    assert ("do not include /b of shop.db (a host path)" in " ".join(status_lines(sim))) == (policy is not None)


async def test_a_restore_goes_on_reading_when_another_destination_takes_the_name(tmp_path: Path) -> None:
    sim = automatic_cluster()
    back_up(sim, 1)
    assert sim.commit(build_backup_restore(sim.inputs, DATA, "latest").transaction)
    (operation,) = (stored.value for stored in sim.state.volume_operations.values() if stored.value.restore_from)
    path = volume_path(record(sim))
    (tmp_path / "default" / path).mkdir(parents=True)
    (tmp_path / "default" / path / "config").write_text("four")
    consensus: Any = SimpleNamespace(replica=sim)
    stored = repositories_of(sim.state)["default"]

    bucket = stored.build_update(url="s3:example.org/bucket", is_automatic=False)
    assert sim.commit(build_retirement(sim.state, stored.value).merge(bucket))

    call = FileCall("stat", "default", path, "config")
    assert (await RepositoryServer(tmp_path, consensus).serve(operation.target, call)).value == 4
