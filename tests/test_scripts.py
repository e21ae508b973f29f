"""What is run by hand, as benchmarks are, goes on finding what it uses."""

from importlib import import_module
from pathlib import Path

import pytest

from benchmarks import report

SCRIPTS = Path(__file__).parents[1] / "scripts"
MODULES = sorted(".".join(path.relative_to(SCRIPTS).with_suffix("").parts) for path in SCRIPTS.rglob("*.py"))


@pytest.mark.parametrize("module", [name for name in MODULES if not name.endswith("__main__")])
def test_every_module_of_the_scripts_loads(module: str) -> None:
    import_module(module)


@pytest.mark.parametrize(
    ("took_s", "unmeasured", "status", "last"),
    [
        (2.0, "", 0, "all bars are met"),
        (4.0, "", 1, "MISSED: lost host (4 s, bar ≤ 3 s)"),
        (2.0, "the peer's", 0, "all measured bars are met; NOT MEASURED: the peer's"),
    ],
)
def test_a_benchmarks_last_line_names_the_bars_that_it_has_not_met(
    took_s: float,
    unmeasured: str,
    status: int,
    last: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path / "bench/results")

    assert report.finish("some", [report.row("lost host", [took_s] * 3, "s", at_most=3.0)], unmeasured) == status

    assert capsys.readouterr().out.splitlines()[-1] == last
