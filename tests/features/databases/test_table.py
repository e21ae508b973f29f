"""The table of engines is complete, and agrees with the stored and transmitted names of engines."""

import pkgutil
import subprocess

import pytest

from swarmlet.features.databases import engines
from swarmlet.features.databases.interface import Absent, DatabaseEngine, Dump, Examiner, Profiling
from swarmlet.features.databases.scripts import EXAMINE, build_argv
from swarmlet.features.databases.table import DUMPS, ENGINES
from swarmlet.features.rehearsals.core.profiles import Engine
from swarmlet.model.backups import BackupMethod
from swarmlet.model.databases import DatabaseKind, identify_image
from swarmlet.model.spec import TaskTemplate

each_kind = pytest.mark.parametrize("kind", DatabaseKind)


def test_every_known_engine_has_one_module_and_one_row() -> None:
    modules = pkgutil.iter_modules(engines.__path__, f"{engines.__name__}.")
    declared = [pkgutil.resolve_name(f"{module.name}:ENGINE") for module in modules]

    assert sorted(engine.kind for engine in declared) == sorted(DatabaseKind)
    assert {engine.kind: engine for engine in declared} == ENGINES


def test_no_part_can_be_left_out() -> None:
    assert DatabaseEngine._field_defaults == {}


@each_kind
def test_an_engine_has_each_part_or_says_why_not(kind: DatabaseKind) -> None:
    for name, part in ENGINES[kind]._asdict().items():
        content = part.reason if isinstance(part, Absent) else part
        assert content not in (None, ""), name


def test_every_built_in_dump_method_belongs_to_one_engine() -> None:
    methods = [engine.dump.method for engine in ENGINES.values() if isinstance(engine.dump, Dump)]

    assert sorted([*methods, BackupMethod.HOOK]) == sorted(method for method in BackupMethod if method.is_dump)


def test_an_image_is_dumped_by_its_own_engine() -> None:
    for dump in DUMPS.values():
        assert dump.images
        for image in dump.images:
            kind = identify_image(image)
            assert kind and ENGINES[kind].dump is dump, image


def test_a_profile_can_name_exactly_the_servers_that_can_be_profiled() -> None:
    names = [engine.name for engine in ENGINES.values() if isinstance(engine.profiling, Profiling)]

    assert sorted([*names, Engine.SQLITE]) == sorted(Engine)


@each_kind
def test_the_scripts_of_an_engine_are_valid_shell(kind: DatabaseKind) -> None:
    engine = ENGINES[kind]
    _, _, start_script, _ = build_argv(engine.start_script, TaskTemplate(image="db"))
    scripts = [start_script]
    if isinstance(engine.flush_script, str):
        scripts.append(engine.flush_script)
    if isinstance(engine.examiner, Examiner):
        scripts.append(EXAMINE)
    if isinstance(engine.dump, Dump):
        scripts += [engine.dump.dump_script, engine.dump.load_script]
    if isinstance(engine.profiling, Profiling):
        scripts.append(engine.profiling.login_script)

    for script in scripts:
        parsed = subprocess.run(["sh", "-n"], input=script, capture_output=True, text=True, timeout=60, check=False)
        assert (parsed.returncode, parsed.stderr) == (0, "")
