"""The screen and its keys. It only reads; while no peer answers it keeps the last figures and says their age."""

import asyncio
import time
from contextlib import suppress
from typing import ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.screen import Screen
from textual.widgets import DataTable, Footer, Input, Static, Tab, Tabs

from swarmlet.api.client import AsyncApiClient
from swarmlet.cli.listing import STYLES
from swarmlet.cli.output import age
from swarmlet.cli.top.command_screen import CommandScreen
from swarmlet.cli.top.rows import (
    COLUMNS,
    KINDS,
    NODES,
    SERVICES,
    TASKS,
    TopRow,
    chosen,
    node_rows,
    service_rows,
    task_rows,
)
from swarmlet.errors import Failed, SwarmletError, one_line

REFRESH_S = 2.0
ROWS_MAX = 300
"""Drawing thousands at each refresh would hold up the keys."""
ORDERS = "-cpu", "-memory", "-restarts", "name"


class TopScreen(Screen[None]):
    AUTO_FOCUS = "DataTable"
    DEFAULT_CSS = "DataTable { height: 1fr; } #filter { height: 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        *(Binding(str(key), f"switch('{kind}')", show=False) for key, kind in enumerate(KINDS, 1)),
        Binding("escape", "unfilter", show=False),
        ("slash", "app.focus('filter')", "filter"),
        ("s", "sort", "sort"),
        ("d", "run('diagnose')", "diagnose"),
        ("l", "run('logs --follow --tail 100')", "logs"),
        ("i", "run('inspect')", "inspect"),
        ("q", "app.quit", "quit"),
    ]

    def __init__(self, context: str | None, typed: str) -> None:
        super().__init__()
        self._client = AsyncApiClient.from_environment(context)
        self._options = ("--context", context) if context else ()
        self._rows: dict[str, list[TopRow]] = {kind: [] for kind in KINDS}
        self._typed = dict.fromkeys(KINDS, "") | {TASKS: typed}
        self._kind, self._order = TASKS, ORDERS[0]
        self._shown: list[TopRow] = []
        self._is_stale = asyncio.Event()
        self._summary, self._remark = Static(id="summary"), Static(id="remark")
        self._tabs = Tabs(*(Tab(f"{key} {kind}", id=kind) for key, kind in enumerate(KINDS, 1)))
        self._table = DataTable[Text](cursor_type="row")
        self._filter = Input(placeholder="/ filters: web, node=node2, memory>200M", id="filter", compact=True)

    def compose(self) -> ComposeResult:
        yield from (self._summary, self._tabs, self._table, self._remark, self._filter, Footer())

    def on_mount(self) -> None:
        self._filter.value = self._typed[self._kind]
        self.run_worker(self._keep_fresh())

    # Asking and drawing

    async def _keep_fresh(self) -> None:
        answered_at = 0.0
        while True:
            self._is_stale.clear()
            try:
                self._summary.update(await self._fetch())
                answered_at = time.time()
            except SwarmletError as error:
                old = f"these figures are {age(answered_at)} old: " if answered_at else ""
                self._summary.update(Text(one_line(f"{old}{error}"), "red"))
            self._draw()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_stale.wait(), REFRESH_S)

    async def _fetch(self) -> Text:
        """Returns the summary. Nodes are asked for only on their tab: a role for some stacks may not see them."""
        tasks, services = await self._client.tasks.list(), await self._client.services.list()
        self._rows |= {TASKS: [*task_rows(tasks)], SERVICES: [*service_rows(services, tasks)]}
        if self._kind == NODES:
            self._rows[NODES] = [*node_rows(await self._client.nodes.list(), tasks)]
        ready, wanted = sum(each.ready for each in services), sum(each.wanted for each in services)
        summary = Text(f"{time.strftime('%X')}  {ready} of {wanted} tasks are ready")
        if troubled := [each.id for each in services if each.problem]:
            summary.append(f"  problems: {', '.join(troubled)}", "yellow").truncate(
                self.size.width, overflow="ellipsis"
            )
        return summary

    def _draw(self) -> None:
        rows, columns, table = self._rows[self._kind], COLUMNS[self._kind], self._table
        selected, scrolled = self._selected(), table.scroll_offset
        try:
            self._shown = chosen(rows, columns, self._typed[self._kind], self._order)[:ROWS_MAX]
            self._remark.update(Text(f"{len(self._shown)} of {len(rows)}, by {self._order.lstrip('-')}", "dim"))
        except Failed as error:
            self._shown = []
            self._remark.update(Text(str(error), "red"))
        table.clear(columns=True).add_columns(*(each.title.upper() for each in columns))
        for row in self._shown:
            cells = (one_line(each.cell(row)) for each in columns)
            table.add_row(*(Text(cell, STYLES.get(cell, "")) for cell in cells))
        # The cursor stays on its item, so that a key never hits another one that has just become busier.
        at = next((at for at, row in enumerate(self._shown) if selected and row.id == selected.id), 0)
        table.move_cursor(row=at, scroll=False)
        table.scroll_to(*scrolled, animate=False)

    def _selected(self) -> TopRow | None:
        return self._shown[self._table.cursor_row] if self._shown else None

    # Keys

    def action_switch(self, kind: str) -> None:
        self._tabs.active = kind

    def on_tabs_tab_activated(self) -> None:
        self._kind = self._tabs.active
        self._filter.value = self._typed[self._kind]
        self._is_stale.set()
        self._table.focus()
        self._draw()

    def on_data_table_row_selected(self) -> None:
        if (row := self._selected()) and self._kind != TASKS:
            self._typed[TASKS] = f"node={row.node}" if self._kind == NODES else f"service={row.service}"
            self.action_switch(TASKS)

    def on_input_changed(self) -> None:
        self._typed[self._kind] = self._filter.value
        self._draw()

    def on_input_submitted(self) -> None:
        self._table.focus()

    def action_unfilter(self) -> None:
        self._filter.clear()
        self._table.focus()

    def action_sort(self) -> None:
        self._order = ORDERS[(ORDERS.index(self._order) + 1) % len(ORDERS)]
        self._draw()

    def action_run(self, command: str) -> None:
        words = command.split()
        if command == "inspect":
            words.insert(0, self._kind.removesuffix("s"))
        if words[0] == "logs" and self._kind == NODES:
            self.notify("A node has no logs here: Enter shows its tasks.")
        elif row := self._selected():
            self.app.push_screen(CommandScreen([*self._options, *words, row.id]))


class TopApp(App[None]):
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [Binding("ctrl+c", "quit", show=False, priority=True)]

    def __init__(self, context: str | None, typed: str = "") -> None:
        """`context`: as `--context`. `typed`: the first filter of tasks."""
        super().__init__()
        self._first = context, typed

    def get_default_screen(self) -> TopScreen:
        return TopScreen(*self._first)
