"""The generated reference pages and the README's example match the code."""

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks.report import row
from docsite.references import api_page, cli_page, configuration_page
from docsite.results import BENCHMARKS_PAGE, with_results
from swarmlet.main.cli import app
from tests.cli.cli_builders import all_commands

README = Path(__file__).parents[1] / "README.md"


def test_the_cli_reference_has_every_command_with_its_options() -> None:
    page = "\n".join(cli_page())

    assert set(all_commands()) <= set(re.findall(r"(?m)^#+ swarmlet (.+)$", page))
    assert "| `--file, -f FILE` |" in page


def test_the_configuration_reference_shows_defaults_and_required_keys() -> None:
    page = "\n".join(configuration_page())

    assert "| `name` | required |" in page
    assert '| `listen` | `"127.0.0.1:8420"` |' in page


def test_the_api_reference_links_operations_to_schemas_that_it_defines() -> None:
    page = "\n".join(api_page())

    linked = set(re.findall(r"\(#schema-(.+?)\)", page))
    assert "### `PUT /v1/stacks/{" in page
    assert "DeployRequest" in linked
    assert linked <= set(re.findall(r"\{#schema-(.+?)\}", page))


def test_the_benchmarks_page_lists_main_targets_and_every_missed_target() -> None:
    rows = [row("fast", [1], "s", at_most=2), row("slow", [3], "s", at_most=2), row("no target", [1], "s")]

    page = with_results(BENCHMARKS_PAGE.read_text(), {"machines": rows, "proxy": rows})

    assert re.findall(r"(?m)^\| `.* (?:met|\*\*missed\*\*) \|.*", page) == [
        "| `machines` | fast | 1 s | ≤ 2 s | met | 1 |",
        "| `machines` | slow | 3 s | ≤ 2 s | **missed** | 1 |",
        "| `proxy` | slow | 3 s | ≤ 2 s | **missed** | 1 |",
    ]


def test_the_readme_opens_with_output_that_the_test_of_the_tutorial_checks() -> None:
    section = README.read_text().split("\n## ")[1]
    tutorial = (README.parent / "docs/tutorial.md").read_text()

    outputs = re.findall(r"(?ms)^```console\n\$ .*?\n(.*?)^```", section)

    assert outputs and all(f"```text\n{output}" in tutorial for output in outputs)


def test_the_compose_file_in_the_readme_passes_stack_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (text,) = re.findall(r"(?ms)^```yaml\n(.*?)^```", README.read_text())
    (tmp_path / "compose.yaml").write_text(text)
    monkeypatch.chdir(tmp_path)

    result = CliRunner().invoke(app, ["config", "--quiet", "hello"])

    assert result.exit_code == 0, result.output
    assert "accepted, 0 warnings" in result.output
