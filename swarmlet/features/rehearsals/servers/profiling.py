"""The queries that profile the tables of a server, in the SQL that all engines share.

Each table is read three times in one snapshot: for its buckets, its totals and its sample. The buckets come first,
because the plans need exact row counts, and a server's estimates can be far off after a recovery or a migration.
Names enter the queries only in quoted form, which is the reason for each `nosec`.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from swarmlet.features.databases.sql import TOO_LARGE, Catalog, ColumnRow, Count, Dialect, ProfileFailed, ValueSql
from swarmlet.features.rehearsals.core.profiles import (
    INDEX_CHECKS_S_MAX,
    KEY_BUCKET_COUNT,
    SAMPLE_ROWS_MAX,
    SAMPLE_VALUE_CHARACTERS_MAX,
    ColumnProfile,
    ColumnTotals,
    DatabaseProfile,
    Engine,
    IndexCheck,
    SampleRow,
    TablePlan,
    TableProfile,
)
from swarmlet.features.rehearsals.core.sampling import (
    SAMPLE_BYTES_TARGET,
    TOTALS_BYTES_MAX,
    TableFacts,
    choose_key,
    plan_tables,
)
from swarmlet.features.rehearsals.servers.catalog import Table, assemble_tables
from swarmlet.features.rehearsals.servers.session import MALFORMED, Session, parse_rows

DATABASES_MAX = 1000
TABLES_MAX = 5000
TABLE_COLUMNS_MAX = 4096
RECEIVED_BYTES_MAX = 64 << 20
SAMPLE_BYTES_MAX = SAMPLE_BYTES_TARGET * 3 // 2
"""Samples are cut here. They exceed their target if tables are compressed, or have grown since they were planned."""
TOTALS_COLUMNS_MAX = 400
"""The columns for one query. Each needs two of the 1,664 fields that PostgreSQL allows."""

Bucket = Annotated[int, Meta(ge=0, lt=KEY_BUCKET_COUNT)]
Total = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class ServerProfiler:
    """The reader of one profile of a server, whose databases share the budgets."""

    def __init__(self, session: Session, engine: Engine, dialect: Dialect, plans: Sequence[TablePlan]) -> None:
        self._session = session
        self._engine = engine
        self._dialect = dialect
        self._earlier_plans = {(plan.database, plan.table): plan for plan in plans}
        self._table_count = 0
        self._totals_bytes = 0
        self._sample_bytes = 0
        self._index_checks_s = 0.0

    async def profile(self) -> list[DatabaseProfile]:
        """Return the profiles of all databases, ordered by name."""
        databases = await self._dialect.list_databases(self._session)
        if len(databases) > DATABASES_MAX:
            raise ProfileFailed(TOO_LARGE)
        # The small databases come first, and leave the rest of their share to the large ones.
        databases.sort(key=lambda database: database.size_bytes)
        profiles = []
        for index, database in enumerate(databases):
            share_bytes = max(0, SAMPLE_BYTES_TARGET - self._sample_bytes) // (len(databases) - index)
            catalog = await self._dialect.open_database(self._session, database.name)
            tables = await self._profile_database(database.name, catalog, share_bytes)
            indexes = await self._check_indexes(catalog) if tables else IndexCheck((), ())
            profiles.append(DatabaseProfile(self._engine, database.name, database.size_bytes, tables, indexes))
        return sorted(profiles, key=lambda profile: profile.name)

    async def _profile_database(self, database: str, catalog: Catalog, sample_bytes: int) -> tuple[TableProfile, ...]:
        tables = await asyncio.to_thread(assemble_tables, catalog)
        self._table_count += len(tables)
        is_too_wide = any(len(table.columns) > TABLE_COLUMNS_MAX for table in tables)
        if is_too_wide or self._table_count > TABLES_MAX or self._session.received_bytes > RECEIVED_BYTES_MAX:
            raise ProfileFailed(TOO_LARGE)
        # If samples must be cut, those of the small tables stay whole.
        tables.sort(key=lambda table: table.size_bytes)

        buckets = {}
        facts = []
        for table in tables:
            columns = tuple(table.columns)
            key = choose_key(columns, table.primary_key, self._earlier_plans.get((database, table.name)))
            buckets[table.name] = await self._count_buckets(table, key)
            row_count = sum(buckets[table.name])
            facts.append(TableFacts(database, table.name, columns, table.primary_key, row_count, table.size_bytes))

        earlier_plans = list(self._earlier_plans.values())
        totals_bytes_max = TOTALS_BYTES_MAX - self._totals_bytes
        plans = await asyncio.to_thread(plan_tables, facts, earlier_plans, totals_bytes_max, sample_bytes)
        profiles = []
        for table, plan in zip(tables, plans, strict=True):
            if plan.has_totals and (database, table.name) not in self._earlier_plans:
                self._totals_bytes += table.size_bytes
            profiles.append(await self._profile_table(table, plan, buckets[table.name]))
        return tuple(sorted(profiles, key=lambda profile: profile.name))

    async def _check_indexes(self, catalog: Catalog) -> IndexCheck:
        started_at = time.monotonic()
        rows = await self._dialect.check_indexes(self._session, catalog, INDEX_CHECKS_S_MAX - self._index_checks_s)
        self._index_checks_s += time.monotonic() - started_at
        damaged = sorted(row.name for row in rows if row.verdict == "damaged")
        unchecked = sorted(row.name for row in rows if row.verdict == "unchecked")
        return IndexCheck(tuple(damaged), tuple(unchecked))

    async def _profile_table(self, table: Table, plan: TablePlan, bucket_counts: tuple[int, ...]) -> TableProfile:
        totals = await self._sum_columns(table) if plan.has_totals else {}
        sample, is_sample_cut = await self._read_sample(table, plan)
        columns = []
        for name, row in table.columns.items():
            columns.append(
                ColumnProfile(name, row.type, row.is_nullable, row.has_default, row.is_derived, totals.get(name))
            )
        return TableProfile(
            name=table.name,
            columns=tuple(columns),
            constraints=tuple(table.constraints),
            key=plan.key,
            is_key_unique=bool(plan.key) and set(plan.key) == set(table.primary_key),
            row_count=sum(bucket_counts),
            bucket_counts=bucket_counts,
            sample_divisor=plan.sample_divisor,
            sample=sample,
            is_sample_cut=is_sample_cut,
        )

    async def _count_buckets(self, table: Table, key: tuple[str, ...]) -> tuple[int, ...]:
        key_hash = self._build_key_hash(table, key)
        select = f"SELECT {key_hash} & {KEY_BUCKET_COUNT - 1}, COUNT(*) FROM {table.source} GROUP BY 1"  # nosec
        counts = dict(await self._session.query(self._dialect.build_statement(select), tuple[Bucket, Count]))
        return tuple(counts.get(bucket, 0) for bucket in range(KEY_BUCKET_COUNT))

    async def _sum_columns(self, table: Table) -> dict[str, ColumnTotals]:
        columns = list(table.columns.values())
        totals = {}
        for start in range(0, len(columns), TOTALS_COLUMNS_MAX):
            batch = columns[start : start + TOTALS_COLUMNS_MAX]
            values = map(self._build_value, batch)
            fields = ", ".join(f"COUNT({value.presence}), COALESCE(SUM({value.hash}), 0)" for value in values)
            select = f"SELECT {fields} FROM {table.source}"  # nosec
            rows = await self._session.query(self._dialect.build_statement(select), list[Total])
            if len(rows) != 1 or len(rows[0]) != 2 * len(batch):
                raise ProfileFailed(MALFORMED)
            for column, value_count, digest in zip(batch, rows[0][::2], rows[0][1::2], strict=True):
                totals[column.name] = ColumnTotals(value_count, digest)
        return totals

    async def _read_sample(self, table: Table, plan: TablePlan) -> tuple[tuple[SampleRow, ...], bool]:
        """Return a table's sample, and whether it is cut."""
        # A table may have no columns, so a constant comes first. "=" tells a value from NULL, which MySQL does not.
        fields = ["1"]
        for value in map(self._build_value, table.columns.values()):
            fields.append(
                f"CASE WHEN {value.text} IS NULL THEN '' "
                f"WHEN CHAR_LENGTH({value.text}) <= {SAMPLE_VALUE_CHARACTERS_MAX} THEN CONCAT('=', {value.text}) "
                f"ELSE CONCAT('=', LEFT({value.text}, {SAMPLE_VALUE_CHARACTERS_MAX}), '#', {value.hash}) END"
            )
        is_sampled = f"({self._build_key_hash(table, plan.key)} & {plan.sample_divisor - 1}) = 0"
        select = f"SELECT {', '.join(fields)} FROM {table.source} WHERE {is_sampled} LIMIT {SAMPLE_ROWS_MAX + 1}"  # nosec
        statement = self._dialect.build_statement(select)
        answer = await self._session.request(statement, SAMPLE_BYTES_MAX - self._sample_bytes)
        self._sample_bytes += len(answer.output)
        rows = await asyncio.to_thread(_parse_sample, answer.output, len(table.columns))
        return tuple(rows[:SAMPLE_ROWS_MAX]), answer.is_cut or len(rows) > SAMPLE_ROWS_MAX

    def _build_value(self, column: ColumnRow) -> ValueSql:
        return self._dialect.build_value(column, SAMPLE_VALUE_CHARACTERS_MAX)

    def _build_key_hash(self, table: Table, key: tuple[str, ...]) -> str:
        hashes = []
        for name in key:
            value = self._build_value(table.columns[name])
            hashes.append(f"COALESCE({value.hash}, 1)")
        return hashes[0] if len(hashes) == 1 else self._dialect.combine_hashes(hashes)


def _parse_sample(output: bytes, column_count: int) -> list[SampleRow]:
    rows = []
    for _, *fields in parse_rows(output, list[str], SAMPLE_ROWS_MAX + 1):
        if len(fields) != column_count:
            raise ProfileFailed(MALFORMED)
        rows.append(tuple(field[1:] if field else None for field in fields))
    return rows
