"""Tests for the agent process's start-up."""

from swarmlet.main.agent_process import build_models
from swarmlet.model.frozen import FrozenModel


def test_models_are_built_ahead_of_their_first_use() -> None:
    class Base(FrozenModel):
        pass

    class Record(Base):
        name: str

    class DetailedRecord(Record):
        size_bytes: int

    assert not any(model.__pydantic_complete__ for model in (Record, DetailedRecord))

    build_models(Base)

    assert all(model.__pydantic_complete__ for model in (Record, DetailedRecord))


def test_inner_models_are_built_before_those_that_contain_them() -> None:
    built: list[str] = []

    class Base(FrozenModel):
        @classmethod
        def __pydantic_on_complete__(cls) -> None:
            built.append(cls.__name__)

    class Inner(FrozenModel):
        @classmethod
        def __pydantic_on_complete__(cls) -> None:
            built.append(cls.__name__)

    class Outer(Base):
        parts: dict[str, tuple[Inner, ...]] | None

    built.clear()

    build_models(Base)

    assert built == ["Inner", "Outer"]
