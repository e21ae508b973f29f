"""What stored and gossiped models look like, as plain data: recorded for a release, and compared with today's.

    python tests/model/stored_schema.py > tests/model/data/stored_schema.json

records it anew. That is done when a release is out, so that the next one is held against it; never to please a test.
"""

import json
import sys
from typing import Any

from pydantic import TypeAdapter

from swarmlet.model import observed
from swarmlet.model.frozen import Frozen
from swarmlet.model.kinds import KINDS
from swarmlet.model.releases.features import FeatureLevel

FOR_PEOPLE = ("title", "description")
GOSSIPED: dict[str, type[Frozen]] = {
    observed.FACTS_KEY: observed.NodeFacts,
    observed.NODE_PROBLEMS_KEY: observed.NodeProblems,
    observed.HOST_PORTS_KEY: observed.HostPorts,
    observed.TASK_KEY_PREFIX: observed.TaskStatus,
    observed.PROBLEM_KEY_PREFIX: observed.ServiceProblem,
    observed.CANARY_KEY_PREFIX: observed.CanaryCounts,
    observed.USAGE_KEY: observed.NodeUsage,
    observed.STATE_HASHES_KEY: observed.StateHashes,
    observed.LEVEL_KEY: FeatureLevel,
}
"""What nodes gossip, by their record's key, or its prefix."""


def stored_schema() -> dict[str, Any]:
    """Of each kind: the model's name. Of each model, by name: its fields; of each enumeration: its values."""
    kinds = {prefix: kind.model for prefix, kind in KINDS.items()} | GOSSIPED
    found: dict[str, Any] = {"kinds": {key: kind.__name__ for key, kind in kinds.items()}, "models": {}}
    for kind in dict.fromkeys(kinds.values()):
        schema = TypeAdapter(kind).json_schema()
        for name, each in {**schema.pop("$defs", {}), kind.__name__: schema}.items():
            found["models"][name] = _shape(each)
    return found


def _shape(schema: dict[str, Any]) -> dict[str, Any]:
    if "enum" in schema or "const" in schema:
        return {str(value): "" for value in schema.get("enum", [schema.get("const")])}
    required = schema.get("required", ())
    return {
        name: {**_bare(each), **({"required": True} if name in required else {})}
        for name, each in schema.get("properties", {}).items()
    }


def _bare(schema: Any) -> Any:
    """Without words for people, and without defaults that are models: those have fields of their own."""
    if isinstance(schema, dict):
        return {
            key: _bare(value)
            for key, value in schema.items()
            if key not in FOR_PEOPLE and not (key == "default" and "$ref" in schema)
        }
    return [_bare(each) for each in schema] if isinstance(schema, list) else schema


def _lines(found: dict[str, Any]) -> str:
    """A line a field."""
    models = [
        f"  {json.dumps(name)}: {{\n"
        + ",\n".join(f"    {json.dumps(k)}: {json.dumps(v)}" for k, v in each.items())
        + "\n  }"
        for name, each in sorted(found["models"].items())
    ]
    return f'{{\n"kinds": {json.dumps(found["kinds"])},\n"models": {{\n' + ",\n".join(models) + "\n}}"


if __name__ == "__main__":
    sys.stdout.write(_lines(stored_schema()) + "\n")
