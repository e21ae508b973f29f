"""A reader continues from its cursor, whatever the clock has done."""

from pathlib import Path

import pytest

from swarmlet._util.waiting import ChangeSignal
from swarmlet.features.logs.archive import Cursor, Source
from swarmlet.features.logs.reader import ROTATED, LogReader
from tests.node.runtime.conftest import processes  # noqa: F401
from tests.node.runtime.runtime_builders import RuntimeHarness, a_spec


@pytest.mark.parametrize(
    ("times", "unread"),
    [
        pytest.param([10, 20, 5, 6, 30], ["5", "6", "30"], id="set back after the cursor"),
        pytest.param([10, 90, 91, 20, 21], ["21"], id="set back before the cursor"),
        pytest.param([30, 31], [ROTATED, "30", "31"], id="rotated"),
    ],
)
async def test_no_line_is_lost_or_repeated_when_the_clock_is_set_back(
    processes: RuntimeHarness,  # noqa: F811
    tmp_path: Path,
    times: list[int],
    unread: list[str],
) -> None:
    container = await processes.runtime.create(a_spec(processes))
    (folder,) = tmp_path.rglob(container)  # noqa: ASYNC240
    (folder / "log").write_text("".join(f"{at}.000000 o {at}\n" for at in times))
    cursor = Cursor(Source("shop", "shop.web", "t1", 1), at=20.0, count=1)

    reader = LogReader(processes.runtime, container, cursor, lambda _is_urgent: None, ChangeSignal())
    reader.end()
    await reader.follow_task

    assert [line.text for line in reader.lines] == unread
