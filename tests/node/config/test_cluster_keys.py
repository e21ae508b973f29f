"""Which keys the cluster stores, how their values are parsed, and how a node combines them with its file."""

import asyncio
import shlex
from operator import attrgetter
from pathlib import Path

import pytest

from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.cluster.store import Store
from swarmlet.model.settings import SETTINGS, Setting
from swarmlet.model.state import load_no_text_keys
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.node.config import Config, cluster_keys
from swarmlet.node.config.cluster_keys import CLUSTER_KEYS, CLUSTER_SCOPES, DEFAULTS, BadSetting, parse_value
from swarmlet.node.config.live import FILE_NAME, LiveConfig, load_applied_config
from swarmlet.node.config.loader import field_descriptions
from swarmlet.node.config.values import format_toml_value
from tests.cluster.in_process_nodes import until
from tests.node.config.config_builders import a_config

LINEAGE = ("log", 0, "")
OBSERVATION = "scheduling.observation"


class Log:
    """A node's replicated state, to which a test commits settings."""

    def __init__(self) -> None:
        self._store = Store()
        self.replica = ClusterStateReplica(self._store, load_no_text_keys)

    def commit(self, key: str, value: str | None) -> None:
        operation = Delete(SETTINGS + key) if value is None else put(SETTINGS + key, Setting(name=key, value=value))
        self._store.apply(self._store.revision + 1, Transaction((), (operation,)))
        self.replica.apply_changes(self._store.last_changes)

    def follow(self, file: Config, lineage: tuple[str, int, str] = LINEAGE) -> LiveConfig:
        return LiveConfig(file, self.replica, lambda: lineage)


def a_file(directory: Path, text: str = "") -> Config:
    return a_config(f'data_dir = "{directory}"\n{text}')


def test_every_scope_names_keys() -> None:
    for scope in CLUSTER_SCOPES:
        assert any(f"{key}.".startswith(f"{scope}.") for key in CLUSTER_KEYS), scope


@pytest.mark.parametrize("key", CLUSTER_KEYS)
def test_cluster_key_is_described_holds_no_secret_and_survives_being_stored(key: str) -> None:
    name = key.rpartition(".")[2]
    field = CLUSTER_KEYS[key].model_fields[name]

    assert field_descriptions(CLUSTER_KEYS[key])[name]
    assert field.repr and not any(argument in name for argument in ("token", "password", "secret"))
    assert DEFAULTS[key] == attrgetter(key)(a_config())
    for example in (*(field.examples or ()), *([] if DEFAULTS[key] is None else [DEFAULTS[key]])):
        value = parse_value(key, format_toml_value(example))
        assert parse_value(key, format_toml_value(value)) == value


@pytest.mark.parametrize(
    ("key", "text", "problem"),
    [
        ("scheduling.observaton", "1", "is not a cluster setting; did you mean scheduling.observation?"),
        ("email", "a@b.c", "did you mean ingress.acme.email?"),
        ("ingress.acme", "{}", "did you mean ingress.acme.email or ingress.acme.directory"),
        ("nonsense", "1", "see 'swarmlet cluster settings ls'"),
        ("runtime.workers", "8", "belongs to each host: set it in the node's configuration file"),
        ("scheduling.rebalance", "gently", "scheduling.rebalance: must be 'off' or 'gentle'"),
        ("ingress.trusted_proxies", "10.0.0.0/8", 'must be a list, as in ["one", "two"]'),
        ("ingress.acme.email", "ops", "must be an email address"),
        ("ingress.acme.ca_file", "ca.pem", "must be an absolute path"),
        ("ingress.acme.directory", "https://ada:hunter2@ca.example/dir", "without a user or password"),
        ("logs.sink", "https://logs.example/v1?api_key=hunter2", "or a token"),
        ("scanning.database_url", "https://ada:hunter2@mirror.example/", "without a user or password"),
    ],
)
def test_bad_setting_is_explained(key: str, text: str, problem: str) -> None:
    with pytest.raises(BadSetting) as raised:
        parse_value(key, text)

    assert problem in str(raised.value) and "hunter2" not in str(raised.value)


def test_suggested_command_sets_the_values_of_a_file() -> None:
    text = 'scanning.database_url = ""\n[ingress]\nnodes = ["a", "b"]\nacme.email = "a@b.c"\ncertificates = []'
    values = cluster_keys.extract_values(a_config(text))

    assignments = [argument.partition("=") for argument in shlex.split(cluster_keys.format_set_command(values))[4:]]

    assert {key: parse_value(key, value) for key, _, value in assignments} == {
        "scanning.database_url": "",
        "ingress.nodes": ("a", "b"),
        "ingress.acme.email": "a@b.c",
    }


def test_cluster_overrides_the_file_and_says_so(tmp_path: Path) -> None:
    log = Log()
    live = log.follow(a_file(tmp_path, f'{OBSERVATION} = "7s"\nruntime.workers = 9'))
    assert (live.current.scheduling.observation, live.problems()) == (7, []), "a joining node has only its file"

    log.commit(OBSERVATION, "7.0")
    assert live.problems() == []

    for value, effective in (("2.0", 2), (None, DEFAULTS[OBSERVATION])):
        log.commit(OBSERVATION, value)
        (problem,) = live.problems()
        assert (live.current.scheduling.observation, live.current.runtime.workers) == (effective, 9)
        assert "/etc/swarmlet/node.toml" in problem and problem.endswith(f"cluster settings set {OBSERVATION}=7.0")


def test_unknown_and_conflicting_settings_are_reported_and_the_others_apply(tmp_path: Path) -> None:
    log = Log()
    live = log.follow(a_file(tmp_path))

    for key, value in (("scheduling.future", "1"), ("ingress.http_port", "8421"), (OBSERVATION, "2.0")):
        log.commit(key, value)

    unknown, conflict = live.problems()
    assert "scheduling.future" in unknown and "ingress.http_port conflicts with this node's own ports" in conflict
    assert live.current.scheduling.observation == 2


async def test_restarted_agent_keeps_its_settings_until_its_state_has_reached_them(tmp_path: Path) -> None:
    file, log, configured = a_file(tmp_path), Log(), list[Config]()
    log.commit(OBSERVATION, "1.0")
    log.commit(OBSERVATION, "2.0")
    running = asyncio.create_task(log.follow(file).run(configured.append))
    await until((tmp_path / FILE_NAME).exists)
    running.cancel()
    await asyncio.wait([running])
    assert configured == [load_applied_config(file)]

    replayed, seen = Log(), []
    restarted, recovered = replayed.follow(file), replayed.follow(file, ("log", 1, "recovery"))
    for value in ("1.0", "2.0", "3.0"):
        replayed.commit(OBSERVATION, value)
        seen.append((restarted.current.scheduling.observation, recovered.current.scheduling.observation))

    assert seen == [(2, 1), (2, 2), (3, 3)]
