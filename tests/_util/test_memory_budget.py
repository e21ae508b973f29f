"""Which connections the memory budget sheds, and when."""

from swarmlet._util.memory_budget import (
    ACCOUNT_BYTES_MAX,
    ACCOUNT_TIGHT_BYTES,
    ALLOWANCE_BYTES,
    BASE_BYTES,
    MEASURE_INTERVAL_BYTES,
    WARNING_DURATION_S,
    MemoryBudget,
    compute_bytes_max,
)

MIB = 1 << 20
LARGE_HOST_BYTES = 1 << 40


class Connection:
    def __init__(self, budget: MemoryBudget, held_bytes: int, stall_s: float = 0.0) -> None:
        self.held_bytes = held_bytes
        self.stall_s = stall_s
        self.is_shed = False
        self.account = budget.open_account(self)
        self.account.charge(held_bytes)

    def measure_memory(self) -> int:
        return self.held_bytes

    def measure_stall_s(self) -> float:
        return self.stall_s

    def shed(self) -> None:
        self.is_shed = True
        self.held_bytes = 0


def test_the_total_stays_near_the_limit_without_a_tick() -> None:
    budget = MemoryBudget()
    connections = []
    for _ in range(200):
        connections.append(Connection(budget, MIB))
        assert sum(connection.held_bytes for connection in connections) <= BASE_BYTES + MEASURE_INTERVAL_BYTES
    assert not connections[-1].is_shed, "a newcomer is not the one to suffer"


def test_traffic_that_passes_through_sheds_nothing() -> None:
    budget = MemoryBudget()
    download = Connection(budget, 1_000, stall_s=3_600.0)

    for _ in range(1_000):
        download.account.charge(MIB)

    assert not download.is_shed
    assert not download.account.is_tight


def test_a_stalled_connection_is_shed_before_a_larger_one_that_makes_progress() -> None:
    budget = MemoryBudget()
    downloads = [Connection(budget, 16 * MIB) for _ in range(2)]
    stalled = Connection(budget, 6 * MIB, stall_s=5.0)

    newcomer = Connection(budget, 3 * MIB)
    budget.tick()

    assert stalled.is_shed
    assert not any(connection.is_shed for connection in (*downloads, newcomer))


def test_a_connection_within_its_allowance_outlasts_larger_ones_however_long_it_is_idle() -> None:
    budget = MemoryBudget()
    idle = Connection(budget, ALLOWANCE_BYTES, stall_s=3_600.0)

    for _ in range(1_000):
        Connection(budget, 2 * ALLOWANCE_BYTES)

    assert budget.shed_count > 0
    assert not idle.is_shed


def test_modest_connections_are_limited_only_by_the_host() -> None:
    on_large_host = MemoryBudget(compute_bytes_max(LARGE_HOST_BYTES, 1))
    on_small_host = MemoryBudget(compute_bytes_max(1 << 30, 1))

    for budget in (on_large_host, on_small_host):
        for _ in range(5_000):
            Connection(budget, ALLOWANCE_BYTES)
        budget.tick()

    assert on_large_host.shed_count == 0
    assert 80 * MIB < on_small_host.held_bytes < 110 * MIB


def test_worker_processes_divide_the_hosts_part() -> None:
    assert compute_bytes_max(8 << 30, 4) == compute_bytes_max(2 << 30, 1)


def test_one_connection_has_its_own_limits() -> None:
    budget = MemoryBudget(LARGE_HOST_BYTES)
    for _ in range(1_000):
        Connection(budget, 0)

    large = Connection(budget, ACCOUNT_TIGHT_BYTES + 1)
    huge = Connection(budget, ACCOUNT_BYTES_MAX + 1)

    assert huge.is_shed
    assert large.account.is_tight
    assert not large.is_shed
    assert not budget.is_tight


def test_memory_that_was_freed_without_a_charge_is_noticed_before_shedding() -> None:
    budget = MemoryBudget()
    drained = Connection(budget, 22 * MIB)
    drained.held_bytes = 0

    Connection(budget, 22 * MIB)

    assert budget.shed_count == 0


def test_reads_are_small_only_while_half_of_the_limit_is_held() -> None:
    budget = MemoryBudget()
    large = Connection(budget, 22 * MIB)
    other = Connection(budget, 0)
    assert other.account.is_tight

    large.held_bytes = 0
    budget.tick()

    assert not other.account.is_tight


def test_a_closed_account_holds_nothing_even_if_it_is_charged_again() -> None:
    budget = MemoryBudget()
    connection = Connection(budget, 20 * MIB)

    connection.account.close()
    connection.account.close()
    connection.account.charge(20 * MIB)

    assert budget.held_bytes == 0


def test_shedding_is_reported_while_it_lasts() -> None:
    budget = MemoryBudget()
    assert budget.shedding_warning(0.0) is None

    Connection(budget, ACCOUNT_BYTES_MAX + 1)

    assert budget.shedding_warning(100.0) is not None
    assert budget.shedding_warning(100.0 + WARNING_DURATION_S) is not None
    assert budget.shedding_warning(101.0 + WARNING_DURATION_S) is None
