"""Code that is loaded on demand has its validators built, and an agent starts without it."""

import subprocess
import sys
from types import ModuleType

from swarmlet._util.loading import build_models
from swarmlet.model.frozen import FrozenModel


def a_module(*models):
    module = ModuleType(__name__)
    vars(module).update({model.__name__: model for model in models})
    return module


def test_models_are_built_ahead_of_their_first_use() -> None:
    class Record(FrozenModel):
        name: str

    class DetailedRecord(Record):
        size_bytes: int

    assert not any(model.__pydantic_complete__ for model in (Record, DetailedRecord))

    build_models([a_module(Record, DetailedRecord)])

    assert all(model.__pydantic_complete__ for model in (Record, DetailedRecord))


def test_inner_models_are_built_before_those_that_contain_them() -> None:
    built: list[str] = []

    class Base(FrozenModel):
        @classmethod
        def __pydantic_on_complete__(cls) -> None:
            built.append(cls.__name__)

    class Inner(Base):
        pass

    class Outer(Base):
        parts: dict[str, tuple[Inner, ...]] | None

    built.clear()

    build_models([a_module(Outer)])

    assert built == ["Inner", "Outer"]


def test_an_agent_starts_without_a_feature_s_code_and_then_loads_it_with_its_validators() -> None:
    program = """
import asyncio, sys
import swarmlet.main.agent_process
from swarmlet._util.loading import load_module
swarmlet.main.agent_process.load_features()
features = ("deployments.driver", "git.follower", "rehearsals.profiler", "templates.routes", "pools.endpoints")
unneeded = {"pyroute2", *(f"swarmlet.features.{name}" for name in features)}
assert not unneeded & sys.modules.keys(), unneeded & sys.modules.keys()

asyncio.run(load_module("swarmlet.features.pools.routes"))
from swarmlet.features.pools import endpoints
assert endpoints.PoolRemovalQuery.__pydantic_complete__ and endpoints.NodePoolView.__pydantic_complete__
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
