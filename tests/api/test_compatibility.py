"""The command and an agent may be of two releases: each reads what the other one says.

    python tests/api/test_compatibility.py

writes down the fields anew; that is done when a release is out, never to please the test.
"""

import importlib
import json
import pkgutil
from collections.abc import Iterator
from pathlib import Path

from swarmlet.api import schema
from swarmlet.api.schema import Schema

FIELDS = Path(__file__).parent / "data/api_fields.json"
"""Of the release before this one: which fields each model of the API has."""


def models() -> dict[str, type[Schema]]:
    for module in pkgutil.iter_modules(schema.__path__):
        importlib.import_module(f"{schema.__name__}.{module.name}")
    return {kind.__name__: kind for kind in _below(Schema)}


def _below(kind: type[Schema]) -> Iterator[type[Schema]]:
    for each in kind.__subclasses__():
        if "[" not in each.__name__:
            yield each
            yield from _below(each)


def test_answers_and_requests_lose_no_field_and_new_ones_may_be_missing() -> None:
    now = {name: kind.model_fields for name, kind in models().items()}

    for name, before in json.loads(FIELDS.read_text()).items():
        assert set(before) <= now[name].keys(), f"{name} has lost a field that the release before reads or sends"
        needed = {field for field, each in now[name].items() if each.is_required()}
        assert needed <= set(before), f"{name} needs a default for what the release before does not send"


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {json.dumps(sorted(kind.model_fields))}" for name, kind in sorted(models().items()))
    FIELDS.write_text("{\n" + ",\n".join(lines) + "\n}\n")
