from swarmlet.features.rehearsals.core.profiles import TablePlan
from swarmlet.features.rehearsals.core.sampling import SAMPLE_BYTES_TARGET, TableFacts, plan_tables

COLUMNS = tuple("abcdefgh")
ROW_BYTES = 1000


def a_table(name: str, row_count: int) -> TableFacts:
    return TableFacts("app", name, COLUMNS, ("a",), row_count, row_count * ROW_BYTES)


def test_the_largest_table_loses_its_totals_first() -> None:
    plans = plan_tables([a_table("large", 1_000_000), a_table("medium", 900_000)], [])
    assert [plan.has_totals for plan in plans] == [False, True]


def test_large_samples_shrink_to_the_budget_and_a_small_table_stays_whole() -> None:
    large_tables = [a_table(f"t{number}", 1400) for number in range(100)]
    *large_plans, small_plan = plan_tables([*large_tables, a_table("small", 100)], [])
    assert small_plan.sample_divisor == 1
    assert sum(1400 * ROW_BYTES / plan.sample_divisor for plan in large_plans) <= SAMPLE_BYTES_TARGET


def test_an_earlier_plan_is_kept_except_for_a_key_that_is_gone() -> None:
    earlier = [TablePlan("app", "t", ("b",), 8, False), TablePlan("app", "u", ("gone",), 8, False)]
    plans = plan_tables([a_table("t", 1), a_table("u", 1)], earlier)
    assert plans == [earlier[0], TablePlan("app", "u", ("a",), 8, False)]
