"""The API parses Compose files in a child process. Threat numbers: docs/concepts/threats.md."""

import json
from pathlib import Path

import pytest

from swarmlet._util.limited_process import LimitedProcess
from swarmlet.features.deployments.plan import parser_process
from tests.api.api_builders import a_single_node_agent, an_api


@pytest.mark.parametrize(
    ("limit", "message"), [({"cpu_s": 0.01}, "0.01 s of CPU time"), ({"memory_bytes": 1 << 20}, "1 MiB of memory")]
)
async def test_t4_25_files_that_exceed_a_limit_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: dict[str, int], message: str
) -> None:
    monkeypatch.setattr(parser_process, "_PROCESS", LimitedProcess(parser_process.LIMITS._replace(**limit)))  # type: ignore[arg-type]
    text = json.dumps({"services": {"a": {"image": "a"}}, "x-list": [1] * 50_000})

    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        response = await api.put("/v1/dry-run/stacks/shop", json={"compose": text})

        assert response.status == 422
        assert f"reading the Compose files needs more than {message}" in (await response.json())["detail"]
