"""The conversion of version 1's cluster state keeps the meaning of each kind of object, or refuses."""

import inspect
import re
from typing import Any

import msgpack
import pytest
from apprise import Apprise

from swarmlet.features.backup_records.records import list_sets
from swarmlet.features.backups.core.access import derive_password_id
from swarmlet.features.backups.keys import decrypt_access
from swarmlet.features.git.core.planning import SourcePlanner
from swarmlet.features.git.core.remotes import RemoteState
from swarmlet.migrations.v1 import state_obstacles
from swarmlet.migrations.v1.state import (
    StateNotConvertible,
    convert_state,
    is_version_1,
    list_obstacles,
    list_removed_features,
)
from swarmlet.model.alerts import ReceiverAddress
from swarmlet.model.frozen import decode
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.sources import decrypt_source
from swarmlet.workloads.encryption.variables import decrypt_variables
from swarmlet.workloads.stack_isolation import collect_specs, impose_restrictions
from tests.migrations.v1.old_states import RECORDING, OldState

SHOP = StackName("shop")
COPY = StackName("wiki-copy")
COMMIT = "c" * 40
NODE = "c6aa5df335a7353a"


@pytest.fixture
def old() -> OldState:
    state = OldState()
    state.apply({"backup-repositories/default": None})  # deriving the id of its password is slow on purpose
    return state


def read(state: ClusterState, key: str) -> Any:
    prefix, _, name = key.partition("/")
    return state.tables[f"{prefix}/"].objects[name].value


def test_the_recorded_state_arrives(old: OldState) -> None:
    assert is_version_1(old.store) and not list_obstacles(old.store)

    state = old.convert()

    assert not is_version_1(old.store) and not old.store.scan("stack-revisions/")
    assert state.active_feature_level == SUPPORTED_LEVEL
    first, second = state.list_activated_deployments(SHOP)
    assert state.stacks[SHOP].value.deployment == second.number == 2
    assert state.last_healthy_deployment(second) == first
    assert "EDITION: first" in decrypt_source(state, old.vault, SHOP, first.source).files["compose.yaml"]
    assert read(state, "git-sources/wiki").paused == "unix:0 has paused it"
    assert b"has paused it" not in old.store.snapshot()


def test_a_state_without_its_keys_arrives(old: OldState) -> None:
    old.change_spec("shop.web", ingress=[{"port": 80, "policy": {"users": {"ada": "a-hash"}}}])

    state = old.convert(has_keys=False)

    assert [deployment.source for deployment in state.list_activated_deployments(SHOP)] == ["", ""]
    assert read(state, "services/shop.web").spec.ingress[0].policy.has_login
    assert read(state, "git-sources/wiki").paused == "unix:0 has paused it"


@pytest.mark.parametrize(
    ("key", "fields", "advice"),
    [
        ("policies/spare", {"rules": [{"name": "few", "expression": "false"}]}, "rm-rule few --stack spare"),
        ("node-pools/lab", {"provider": "libvirt"}, "pool rm lab"),
        ("node-pools/lab", {"provider": "standby"}, "pool rm lab"),
        ("git-sources/wiki", {"options": {"url": "u", "redeploy_interval_s": 60}}, "--redeploy-every"),
        ("settings/ingress.acme.dns_command", {"value": '"/bin/dns"'}, "unset ingress.acme.dns_command"),
        ("shop.web", {"ingress": [{"port": 80, "policy": {"canary": {"service": "a.b", "percent": 5}}}]}, "canary"),
        ("shop.web", {"middlewares": {"m": {"rewrites": [{"pattern": "a", "replacement": "b"}]}}}, "middleware m"),
        ("shop.web", {"middlewares": {"m": {"regex_redirects": [{"pattern": "a", "replacement": ""}]}}}, "ware m"),
        ("shop.web", {"autoscale": {"replicas_max": 3, "scale_down": {"select": "disabled"}}}, "scale_down"),
    ],
)
def test_a_removed_feature_is_refused(old: OldState, key: str, fields: dict[str, Any], advice: str) -> None:
    (old.put if "/" in key else old.change_spec)(key, **fields)

    (obstacle,) = list_obstacles(old.store)

    assert advice in obstacle
    with pytest.raises(StateNotConvertible, match=advice):
        convert_state(old.store, old.vault, old.state_keys)


def test_the_advice_quotes_commands_of_version_1() -> None:
    rows = (RECORDING / "surface.tsv").read_text().splitlines()
    commands = tuple(row.removeprefix("command\t") for row in rows if row.startswith("command\t"))

    quoted_commands = re.findall(r"'swarmlet ([^']+)'", inspect.getsource(state_obstacles))

    assert quoted_commands and [quoted for quoted in quoted_commands if not quoted.startswith(commands)] == []


@pytest.mark.parametrize("key", ["volumes/shop_data", "services/shop.web", "stacks/shop", "credentials/ada"])
def test_an_object_that_does_not_fit_is_named(old: OldState, key: str) -> None:
    old.put(key, gadget="hush")

    with pytest.raises(StateNotConvertible, match=f"{key} does not fit .*gadget"):
        old.convert()


def test_tuning_keys_keep_their_meaning_or_go(old: OldState) -> None:
    constraint = {"attribute": "node.hostname", "value": "a"}
    old.change_spec(
        "shop.web",
        balancing={"method": "round-robin", "slow_start_s": 5.0},
        autoscale={"replicas_max": 3, "tolerance": 0.2, "scale_down": {"stabilization_s": 60.0, "policies": []}},
        placement={"preferences": [{"constraint": constraint, "anti": True, "weight": 5}]},
    )
    old.change_spec("shop.report", job={"history_succeeded": 1, "history_failed": 30})
    old.put("autoscaling/shop.web", service="shop.web", levels=[{"since": 1.0, "low": 1, "high": 3}])
    old.put("oidc/provider", client={"issuer": "https://id.example", "client_id": "a"})

    state = old.convert()

    spec = read(state, "services/shop.web").spec
    assert spec.autoscale.stabilization_s == 60 and not spec.placement.preferences[0].constraint.equal
    assert read(state, "services/shop.report").spec.job.history == 30
    assert read(state, "autoscaling/shop.web").levels[0].replicas == 3
    assert read(state, "oidc/provider").client.scopes == ("openid", "email", "offline_access")


def add_revision(old: OldState, number: int, **fields: object) -> None:
    services = old.get("stack-revisions/shop/2")["services"]
    old.put(f"stack-revisions/shop/{number}", stack="shop", number=number, services=services, created_at=2e9, **fields)


def test_history_keeps_its_outcomes_and_snapshots(old: OldState) -> None:
    snapshots = {"shop_data": {"volume": "28a8d37e0ffe54ff", "name": "before-revision-3-77"}}
    add_revision(old, 3, author="git:shop", applied_at=2e9, outcome="failed", snapshots=snapshots)
    add_revision(old, 4, applied_at=2e9, outcome="healthy", rollback_to=2)
    add_revision(old, 5, author="ada", outcome="failed", rollback_to=2, data_at=1.0)
    add_revision(old, 6, author="ada", pending="snapshot", operations=["5826f225ff5f"], snapshots=snapshots)
    old.put("stacks/shop", revision_number=6)

    history = [stored.value for _, stored in sorted(old.convert().deployments[SHOP].items())][2:]

    assert [(entry.status, entry.origin, entry.position, entry.rolled_back_by) for entry in history] == [
        ("rolled back", "git", 3, 4),
        ("healthy", "cluster", 4, 0),
        ("failed", "user", 0, 0),
        ("snapshotting", "user", 5, 0),
    ]
    assert history[0].snapshots["shop_data"].name == "before-deployment-3-77" and not history[3].operations


def test_a_running_restore_holds_an_upgrade_but_not_the_restore_of_a_backup(old: OldState) -> None:
    add_revision(old, 3, author="ada", pending="restore", rollback_to=1, data_at=1.0)
    assert "being restored" in list_obstacles(old.store)[0] and not list_removed_features(old.store)

    restore = read(old.convert(), "deployments/shop/3")

    assert (restore.status, restore.position) == ("failed", 0)


def test_backups_keep_their_place_password_and_retention() -> None:
    old = OldState()
    old.put("volumes/shop_data", options={"backup": {"keep": {"monthly": 24}}})

    state = old.convert()

    record = read(state, "volume-backups/shop_data")
    repository = read(state, "backup-repositories/default")
    assert [backup.copies for backup in record.backups] == [{NODE: "3dfc18e1"}, {NODE: "9eae9c09"}]
    assert record.keep.monthly == 24 and not read(state, "volumes/shop_data").options.backup.is_hourly
    assert repository.password_id == derive_password_id(
        decrypt_access(state, old.vault, repository).password, "default"
    )


def test_a_running_backup_is_repeated(old: OldState) -> None:
    old.put("volume-backups/shop_data", run={"id": "b", "repository": "default", "is_requested": True})
    old.put("volume-operations/5826f225ff5f", step="preparing")
    old.put("volumes/shop_data", operation="5826f225ff5f")
    assert not list_obstacles(old.store)

    state = old.convert()

    record = read(state, "volume-backups/shop_data")
    assert record.run is None and record.request.repository == "default"
    assert read(state, "volume-operations/5826f225ff5f").is_cancelled and not read(state, "volumes/shop_data").operation


def test_the_backups_of_a_stacks_volumes_form_common_sets(old: OldState) -> None:
    record = old.get("volume-backups/shop_data")
    uploads = [backup | {"set_id": backup["id"], "volume_id": "uploads"} for backup in record["backups"]]
    old.put("volume-backups/shop_uploads", **record | {"name": "shop_uploads", "backups": uploads})

    state = old.convert()

    records = [stored.value for stored in state.tables["volume-backups/"].objects.values()]
    assert [(len(found.backups), found.is_complete) for found in list_sets(records, SHOP)] == [(2, True), (2, True)]


def test_backups_that_were_taken_by_hand_do_not_begin_to_expire(old: OldState) -> None:
    old.put("volumes/shop_data", options={})

    record = read(old.convert(), "volume-backups/shop_data")

    assert [backup.is_standalone for backup in record.backups] == [True, False]


def test_one_volumes_short_retention_does_not_shorten_anothers(old: OldState) -> None:
    short = {"backup": {"schedule": "@yearly", "test": "files", "keep": {"daily": 1, "monthly": 0}}}
    old.change_spec("shop.web", volume_options={"shop_cache": short})
    assert "differ in their backups' keep" in list_obstacles(old.store)[0]

    keep = read(old.convert(), "services/shop.web").spec.volume_options["shop_cache"].backup.keep

    assert (keep.daily, keep.monthly) == (7, 6)


@pytest.mark.parametrize(
    ("run", "is_tried"),
    [
        ({"state": "succeeded"}, False),
        ({"state": "failed", "summary": "a build has failed"}, False),
        ({"state": "waiting"}, False),
        ({"state": "running"}, True),
        ({"state": "succeeded", "inputs": "1.0 False"}, True),
        ({"state": "succeeded", "commit": "d" * 40}, True),
    ],
)
def test_a_commit_is_tried_only_if_it_was_due(old: OldState, run: dict[str, str], is_tried: bool) -> None:
    old.put("git-sources/wiki", paused="")
    inputs = f"{old.get('git-sources/wiki')['changed_at']} False"
    fields = {"stack": "wiki", "source": "wiki", "ref": "refs/heads/main", "commit": COMMIT, "inputs": inputs}
    old.put("git-runs/wiki", **fields | run, started_at=1.0)
    state = old.convert()

    planner = SourcePlanner(state, state.tables["git-sources/"].objects["wiki"], (), 2e9)
    plan = planner.plan(RemoteState(branch="main", heads={"main": COMMIT}, pull_requests=None), "")

    assert bool(plan.starts) is is_tried


def test_a_clone_gets_its_parents_variables_and_restrictions(old: OldState) -> None:
    for stack, values in (("wiki", b'{"A": "parent", "B": "parent"}'), (COPY, b'{"B": "own"}')):
        names = ["A", "B"] if stack == "wiki" else ["B"]
        old.put(f"stack-variables/{stack}", stack=stack, names=names, values=old.encrypt(values), changed_at=1.0)
    old.put("policies/wiki", scope="wiki", level="restricted")
    old.change_spec("wiki.web", allow_from=[{"addresses": "10.0.0.0/8"}])

    state = old.convert()

    clone = state.clones[COPY].value
    assert state.find_parent(clone) == "wiki" and clone.policy is not None and clone.policy.level == "restricted"
    assert decrypt_variables(state, old.vault, COPY) == {"A": "parent", "B": "own"}
    restricted = impose_restrictions(COPY, collect_specs(state, COPY), clone.restrictions)["web"]
    assert restricted.isolated and "10.0.0.0/8" in [caller.addresses for caller in restricted.allow_from or ()]


def test_a_namesake_of_a_removed_parent_gives_a_clone_nothing(old: OldState) -> None:
    parent = old.get("stacks/wiki")
    old.apply({"stacks/wiki": None})
    old.put("stacks/wiki", **parent)
    old.put("stack-variables/wiki", stack="wiki", names=["A"], values=old.encrypt(b'{"A": "1"}'), changed_at=1.0)

    state = old.convert()

    assert state.find_parent(state.clones[COPY].value) is None and not decrypt_variables(state, old.vault, COPY)
    assert state.services[ServiceId("wiki-copy.web")].value.spec.isolated


MAIL = {"kind": "mail", "sender": "a+b@x.example", "to": ["c@y.example", "d+e@y.example"]}
LOGIN = {"user": "ada@x.example", "password": "p@ss /?&+%41:"}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # apprise imports modules that Python is dropping
@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ({"kind": "ntfy", "url": "https://ntfy.sh/ops"}, {"host": "ntfy.sh", "topics": ["ops"], "secure": True}),
        ({"kind": "ntfy", "url": "https://n.example:81/ops", **LOGIN}, {"port": 81, "mode": "private", **LOGIN}),
        ({"kind": "ntfy", "url": "http://n.example/a", "plaintext": True, "password": "t+k"}, {"token": "t+k"}),
        ({**MAIL, "url": "smtp://m.example", **LOGIN}, {"port": 587, "secure_mode": "starttls", **LOGIN}),
        ({**MAIL, "url": "smtps://smtp.gmail.com"}, {"smtp_host": "smtp.gmail.com", "port": 465, "secure_mode": "ssl"}),
        ({**MAIL, "url": "smtp://10.0.0.1:26", "plaintext": True}, {"port": 26, "secure_mode": "insecure"}),
    ],
)
def test_a_receiver_reaches_the_same_server(old: OldState, address: dict[str, Any], expected: dict[str, Any]) -> None:
    old.put("receivers/ops", kind=address["kind"], address=old.encrypt(msgpack.packb(address)))
    state = old.convert()

    converted = decode(ReceiverAddress, old.vault.decrypt(state, read(state, "receivers/ops").address))

    service: Any = Apprise.instantiate(converted.url)
    assert {name: getattr(service, name) for name in expected} == expected
    if address["kind"] == "mail":
        assert service.from_addr[1] == address["sender"]
        assert [recipient for _, recipient in service.targets] == address["to"]
