"""The Compose snippets in the user documentation parse unchanged."""

import re
from pathlib import Path

import pytest

from swarmlet.compose import check_stack
from tests.compose.compose_builders import compose_inputs

DOCS = Path(__file__).parents[2] / "docs"
FENCED = re.compile(r"^```yaml\n(.*?)^```", re.DOTALL | re.MULTILINE)
SNIPPETS = [
    pytest.param(text, id=f"{page.stem}-{number}")
    for page in sorted(DOCS.rglob("*.md"))
    for number, text in enumerate(FENCED.findall(page.read_text()), 1)
    if text.startswith("services:")  # other snippets are fragments
]


@pytest.mark.parametrize("text", SNIPPETS)
def test_documentation_snippet_is_a_valid_stack(text: str) -> None:
    checked = check_stack("shop", compose_inputs(text, {"SHOP_KEY": "x"}))

    assert [str(error) for error in checked.errors] == []
    assert [str(warning) for warning in checked.warnings if "no effect" in str(warning)] == []


def test_workloads_guide_snippets_are_found() -> None:
    assert len(FENCED.findall((DOCS / "guides/workloads.md").read_text())) >= 3
