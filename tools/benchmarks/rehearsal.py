"""Measure the time that the comparison of the data adds to a rehearsal: `scripts/bench rehearsal`."""

import re
import sys

from benchmarks.report import finish, row
from benchmarks.three_hosts import options
from benchmarks.undo import Shop
from lab import public_images
from lab.volumes import volume_cluster

READING_BAR_S = 20.0
ROWS_PER_MB = 3400
CREATE_ORDERS = """
    CREATE TABLE orders AS
    SELECT n, n % 9973 AS customer, n / 100.0 AS price, now() - n * interval '1 s' AS placed_at,
        md5(n::text) || '@shop.example' AS email, repeat(md5(n::text), 5) AS note
    FROM generate_series(1, {row_count}) AS n;
    ALTER TABLE orders ADD PRIMARY KEY (n)
"""


def main() -> int:
    given = options("rehearsal", __doc__, rounds=2, database_megabytes=1000)
    reading_s = []
    total_s = []
    with volume_cluster(public_images.store()) as lab:
        lab.start()
        shop = Shop(lab, "shop", 6001)
        shop.ledger.query(CREATE_ORDERS.format(row_count=given.database_megabytes * ROWS_PER_MB))
        shop.ledger.query("VACUUM ANALYZE")
        shop.flush()
        for number in range(2, given.rounds + 2):
            total_s.append(shop.deploy("--rehearse", "--snapshot"))
            history = lab.agents[0].cli("history", "shop", str(number)).stdout
            durations = re.findall(r"read the data in ([\d.]+) s", history)
            assert len(durations) == 3 and "too large" not in history, history
            reading_s.append(sum(map(float, durations)))

    what = f"{given.database_megabytes} MB in PostgreSQL"
    rows = [row(f"{what}, three readings", reading_s, "s", at_most=READING_BAR_S), row(f"{what}, in all", total_s, "s")]
    return finish("rehearsal", rows)


if __name__ == "__main__":
    sys.exit(main())
