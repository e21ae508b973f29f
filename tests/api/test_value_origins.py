"""No view shows a value that came from `.env`, an env file, the environment or a stored variable, whatever its name."""

from pathlib import Path

import pytest

from swarmlet.model.written_values import WrittenValues
from tests.api.test_commands import Api, api, typed

__all__ = ["api"]

COMPOSE = """\
services:
  web:
    image: web:1
    env_file: [app.env]
    hostname: ${HOST_PART}
    command: [serve, --hook, "${SLACK_WEBHOOK_URL}"]
    labels: {note: "for ${DB_PW}"}
    healthcheck: {test: [CMD, probe, "${DB_PW}"]}
    environment:
      SLACK_WEBHOOK_URL: ${SLACK_WEBHOOK_URL}
      DB_PW:
      PIN_CODE: ${PIN_CODE}
      LOG_LEVEL: LEVEL
"""


def write_project(version: str, level: str, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("compose.yaml").write_text(COMPOSE.replace(": LEVEL", f": {level}"))
    hook = f"https://hooks.slack.com/services/T0/B0/XXXXleak{version}"
    Path(".env").write_text(f"SLACK_WEBHOOK_URL={hook}\nHOST_PART=leak{version}\n")
    Path("app.env").write_text(f"# DSN=leak0\nDSN=leak{version}\nCERT='first leak\nleak{version}=='\n")
    monkeypatch.setenv("DB_PW", f"k7Qz9leak{version}")
    monkeypatch.setenv("PIN_CODE", f"leak{version}")


async def succeed(api: Api, *argv: str) -> str:
    result = await typed(api, *argv)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize("is_stored", [False, True])
async def test_only_values_from_the_compose_file_are_shown(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")

    async def prepare(version: str, level: str) -> None:
        write_project(version, level, monkeypatch)
        if is_stored:
            monkeypatch.delenv("PIN_CODE")
            await succeed(api, "env", "set", "--stack", "shop", f"PIN_CODE=leak{version}")

    await prepare("1", "info")
    await succeed(api, "deploy", "shop", "--detach")
    await prepare("2", "debug")
    plan = await succeed(api, "plan", "shop")
    await succeed(api, "deploy", "shop", "--detach")

    assert "leak" not in plan and "environment.DB_PW" in plan and "environment.DSN" in plan
    assert "environment.LOG_LEVEL: info -> debug" in plan, plan
    assert "leak" not in await succeed(api, "inspect", "shop")
    for path in (
        "stacks/shop/diff",
        "services/shop.web/config?mask=1",
        "stacks/shop/source",
    ):
        response = await api.get(f"/v1/{path}")
        text = await response.text()
        assert response.status == 200, text
        assert "leak" not in text and "debug" in text and "DSN" in text, path


@pytest.mark.parametrize(
    ("text", "is_written"),
    [
        ("MODE: fast", True),
        ("- MODE=fast # for now", True),
        ('{"MODE": "fast", "A": "b"}', True),
        ("- 'MODE=fast'\r\n", True),
        ("MODE: ${MODE:-fast}", False),
        ("MODE: faster", False),
        ("OTHER_MODE: fast", False),
        ("SPEED: fast\nMODE:", False),
    ],
)
def test_a_variable_s_value_counts_as_written_only_beside_its_own_name(text: str, is_written: bool) -> None:
    assert WrittenValues([text]).has_setting("MODE", "fast") is is_written


def test_a_script_counts_as_written_only_if_each_of_its_lines_is() -> None:
    written = WrittenValues(["command: |\n  echo $$HOME\n  login ${CODE}\n"])

    assert written.has_text("echo $HOME\n")
    assert not written.has_text("echo $HOME\nlogin 1234\n")
