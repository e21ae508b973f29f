"""Measure what confirmed writes cost, beside PostgreSQL's synchronous standby: `scripts/bench confirm`.

With `--soak-minutes`, it writes for that long instead, and compares the end of the run with its beginning.
"""

import asyncio
import http.client
import json
import shutil
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
from msgspec.structs import replace

from benchmarks.report import Row, compared_row, finish, row
from benchmarks.three_hosts import options, slowest_row, zero_count_row
from benchmarks.volumes import resident_mb
from lab import public_images
from lab.cluster import ROOT, Cluster, eventually
from lab.internet import PUBLIC, Link
from lab.volumes import SETTLED_WITHIN_S, Volume, boot, volume_cluster, volumes_directory

ADDED_BAR_MS, ROUND_TRIPS_BAR, THROUGHPUT_BAR, FAILOVER_BAR_S, DRIFT_BAR = 100.0, 2, 0.7, 40.0, 1.15
WRITER_COUNT = 32
SOAK_WRITER_COUNT = 2
SOAK_PART_COUNT = 6
THINK_S = 0.2
"""A visitor's pause between two writes. Without it, each would wait for the end of the previous one's round."""
DISTANT_RTT_MS = 50.0
PASSWORD = "shop-password"
STANDBY = "synchronous standby"
STARTING = {"interval": "60s", "start_period": "5m", "start_interval": "1s"}
START_STANDBY = (
    "until pg_basebackup --host=db --username=postgres --pgdata=/tmp/data --write-recovery-conf --checkpoint=fast;"
    " do sleep 1; done; exec postgres -D /tmp/data -c listen_addresses="
)


class Shop(NamedTuple):
    """A deployed stack, and the requests that store an order with and without waiting for a second server."""

    lab: Cluster
    name: str
    safe: tuple[str, str] = ("POST", "/orders")
    unsafe: tuple[str, str] = ("GET", "/orders")

    @property
    def volumes(self) -> list[Volume]:
        names = [volume["name"] for volume in self.lab.alive()[0].get("/v1/volumes")["items"]]
        return [Volume(self.lab, name) for name in names if name.startswith(f"{self.name}_")]

    def is_served(self, method: str, path: str) -> bool:
        with closing(http.client.HTTPConnection(self.lab.alive()[0].host.address, 80, timeout=2)) as connection:
            connection.request(method, path, headers={"Host": f"{self.name}.internal"})
            return connection.getresponse().status == http.HTTPStatus.OK

    def wait_until_protected(self) -> None:
        for volume in self.volumes:
            volume.wait_until_settled(replicas=1)

    def remove(self) -> None:
        self.lab.agents[0].cli("rm", self.name, "--volumes", "--yes", "--force", timeout_s=SETTLED_WITHIN_S)


def describe_stack(name: str, *, has_postgres: bool) -> dict[str, Any]:
    web = {
        "image": "python:3",
        "command": f"gunicorn --bind :8000 --workers 2 --threads {WRITER_COUNT // 2} --chdir /app shop:app",
        "configs": [{"source": "shop", "target": "/app/shop.py"}],
        "volumes": ["uploads:/uploads"],
        "x-swarmlet": {"ingress": {"host": f"{name}.internal", "port": 8000}},
    }
    program = (ROOT / "tests/system/applications/confirmed_writes/shop.py").read_text()
    stack: dict[str, Any] = {"services": {"web": web}, "volumes": {"uploads": {}}, "configs": {}}
    stack["configs"]["shop"] = {"content": program}
    if has_postgres:
        web["environment"] = {"DATABASE": "db"}
        stack["volumes"]["db"] = {}
        stack["services"]["db"] = {
            "image": "postgres:17",
            "environment": {"POSTGRES_PASSWORD": PASSWORD},
            "volumes": ["db:/var/lib/postgresql/data"],
            "healthcheck": {"test": "pg_isready -h localhost", **STARTING},
        }
    return stack


def deploy(shop: Shop, stack: dict[str, Any]) -> Shop:
    shop.lab.deploy(shop.name, json.dumps(stack))
    shop.lab.wait_converged(shop.name, SETTLED_WITHIN_S)
    eventually("the table exists", lambda: shop.is_served("GET", "/create"), SETTLED_WITHIN_S, 0.5)
    eventually("it takes writes", lambda: shop.is_served(*shop.safe), SETTLED_WITHIN_S, 0.5)
    return shop


def deploy_gated(lab: Cluster, name: str, *, has_postgres: bool, **settings: str) -> Shop:
    stack = describe_stack(name, has_postgres=has_postgres) | {"x-swarmlet": {"survive": "server"}}
    stack["volumes"] = {volume: {"x-swarmlet": settings} for volume in stack["volumes"]}
    shop = deploy(Shop(lab, name), stack)
    shop.wait_until_protected()
    return shop


def deploy_standby(lab: Cluster) -> Shop:
    """Deploy the same application on plain volumes, with a standby on another host. Its uploads are not replicated."""
    stack = describe_stack("standby", has_postgres=True)
    first, second = ({"placement": {"constraints": [f"node.hostname=={agent.name}"]}} for agent in lab.agents[:2])
    stack["configs"]["hba"] = {"content": "host all,replication all all scram-sha-256\n"}
    stack["services"]["web"]["deploy"] = first
    stack["services"]["db"] |= {
        "command": "postgres -c hba_file=/hba -c synchronous_standby_names=*",
        "configs": ["hba"],
        "deploy": first,
    }
    stack["services"]["standby"] = {
        "image": "postgres:17",
        "user": "postgres",
        "command": ["sh", "-c", START_STANDBY],
        "environment": {"PGPASSWORD": PASSWORD},
        "deploy": second,
    }
    return deploy(Shop(lab, "standby", safe=("GET", "/orders?commit=on")), stack)


async def send_requests(
    shop: Shop, request: tuple[str, str], client_count: int, seconds: float, think_s: float = 0.0
) -> list[float]:
    """Send requests through all hosts in turn, and return their milliseconds. Raises if one fails."""
    method, path = request
    latencies_ms = []
    addresses = cycle(shop.lab.addresses)
    ends_at = time.monotonic() + seconds

    async def send(session: aiohttp.ClientSession) -> None:
        while (began_at := time.monotonic()) < ends_at:
            async with session.request(method, f"http://{next(addresses)}{path}") as response:
                assert response.ok, await response.text()
            latencies_ms.append(1000 * (time.monotonic() - began_at))
            await asyncio.sleep(think_s)

    async with aiohttp.ClientSession(headers={"Host": f"{shop.name}.internal"}) as session:
        await asyncio.gather(*(send(session) for _ in range(client_count)))
    return latencies_ms


def measure_added_ms(shop: Shop, rounds: int, seconds: int) -> list[float]:
    """Return by how much the median write of one client is slower if it waits for a second server."""
    added_ms = []
    for _ in range(rounds):
        safe_ms = asyncio.run(send_requests(shop, shop.safe, 1, seconds, THINK_S))
        unsafe_ms = asyncio.run(send_requests(shop, shop.unsafe, 1, seconds / 2, THINK_S))
        added_ms.append(statistics.median(safe_ms) - statistics.median(unsafe_ms))
    return added_ms


def measure_rates(shop: Shop, rounds: int, seconds: int) -> tuple[list[float], list[float]]:
    """Return the writes per second of many clients, with and without waiting for a second server."""
    safe_rates, unsafe_rates = [], []
    for _ in range(rounds):
        for request, rates in ((shop.safe, safe_rates), (shop.unsafe, unsafe_rates)):
            latencies_ms = asyncio.run(send_requests(shop, request, WRITER_COUNT, seconds))
            rates.append(WRITER_COUNT * 1000 / statistics.fmean(latencies_ms))
    return safe_rates, unsafe_rates


def measure_costs(shop: Shop, what: str, rounds: int, seconds: int, *, has_targets: bool = True) -> list[Row]:
    added_ms = measure_added_ms(shop, rounds, seconds)
    safe_rates, unsafe_rates = measure_rates(shop, rounds, seconds)
    added_bar_ms, throughput_bar = (ADDED_BAR_MS, THROUGHPUT_BAR) if has_targets else (None, None)
    name = f"{what}, {WRITER_COUNT} writers"
    return [
        row(f"{what}, added to the median write", added_ms, "ms", at_most=added_bar_ms),
        compared_row(name, safe_rates, "/s", "unconfirmed", unsafe_rates, at_least_ratio=throughput_bar),
    ]


def measure_failovers(shop: Shop, rounds: int) -> Row:
    """Return the time from the loss of the database's host until a write is confirmed again."""
    outages_s = []
    for _ in range(rounds):
        primary, died_at = Volume(shop.lab, f"{shop.name}_db").primary(), time.monotonic()
        primary.lose_host()
        eventually("it takes writes", lambda: shop.is_served(*shop.safe), SETTLED_WITHIN_S, 0.1)
        outages_s.append(time.monotonic() - died_at)
        boot(shop.lab, primary)
        shop.lab.wait_formed(SETTLED_WITHIN_S)
        shop.wait_until_protected()
    return slowest_row("host failure, the site confirms writes", outages_s, FAILOVER_BAR_S)


def measure(lab: Cluster, rounds: int, seconds: int) -> list[Row]:
    rows = []
    for name, what in (("sqlite", "SQLite and uploads"), ("postgres", "PostgreSQL and uploads")):
        shop = deploy_gated(lab, name, has_postgres=name == "postgres")
        rows += measure_costs(shop, what, rounds, seconds)
        lab.internet.shape(Link(rtt_ms=DISTANT_RTT_MS))
        distant_name = f"{what}, added with {DISTANT_RTT_MS:g} ms between the hosts"
        bar_ms = ADDED_BAR_MS + ROUND_TRIPS_BAR * DISTANT_RTT_MS
        rows.append(row(distant_name, measure_added_ms(shop, rounds, seconds), "ms", at_most=bar_ms))
        lab.internet.shape(Link())
        shop.remove()
    return [*rows, *measure_costs(deploy_standby(lab), STANDBY, rounds, seconds, has_targets=False)]


def measure_pools_mb(lab: Cluster) -> float:
    """Return the space that is used in the btrfs pools of all hosts."""
    used_bytes = 0
    for agent in lab.agents:
        assert agent.process is not None
        pool = Path(f"/proc/{agent.process.pid}/root{volumes_directory(agent)}/btrfs.pool")
        used_bytes += shutil.disk_usage(pool).used if pool.is_mount() else 0
    return used_bytes / 1e6


def drift_row(name: str, samples: Sequence[float], unit: str) -> Row:
    """Compare the last part of a soak with its second. In the first, the database and its log grow to their sizes."""
    part_length = len(samples) // SOAK_PART_COUNT
    early, late = samples[part_length : 2 * part_length], samples[-part_length:]
    late_row = row(f"{name}, at the end", list(late), unit, peer="its early value", peer_samples=list(early))
    is_level = statistics.median(late) <= DRIFT_BAR * statistics.median(early)
    return replace(late_row, bar=f"≤ {DRIFT_BAR:g} ×", met=is_level)


def soak(lab: Cluster, minutes: int) -> list[Row]:
    # Points in time keep a day's changes on purpose, which would hide space that the rounds fail to free.
    names = ("postgres", "sqlite")
    shops = [deploy_gated(lab, name, has_postgres=name == "postgres", keep_snapshots="0s") for name in names]
    latencies_ms, pools_mb, memories_mb = [], [], []
    unprotected_count = 0

    async def write_for_a_minute() -> list[list[float]]:
        return await asyncio.gather(*(send_requests(shop, shop.safe, SOAK_WRITER_COUNT, 60, THINK_S) for shop in shops))

    for minute in range(1, minutes + 1):
        postgres_ms, sqlite_ms = asyncio.run(write_for_a_minute())
        latencies_ms.append(statistics.median(postgres_ms + sqlite_ms))
        pools_mb.append(measure_pools_mb(lab))
        memories_mb.append(sum(map(resident_mb, lab.agents)))
        unprotected_count += sum(not volume.replicas() for shop in shops for volume in shop.volumes)
        figures = f"{latencies_ms[-1]:.0f} ms, {pools_mb[-1]:.0f} MB in the pools, {memories_mb[-1]:.0f} MB of memory"
        print(f"minute {minute}: {len(postgres_ms + sqlite_ms)} writes, {figures}", flush=True)
    return [
        drift_row(f"median write in {minutes} minutes", latencies_ms, "ms"),
        drift_row("space in the pools", pools_mb, "MB"),
        drift_row("memory of the agents", memories_mb, "MB"),
        zero_count_row("volumes without a replica in sync, at each minute", unprotected_count),
    ]


def main() -> int:
    given = options("confirm", __doc__, rounds=3, seconds=6, failovers=2, soak_minutes=0)
    if given.soak_minutes:
        assert given.soak_minutes >= SOAK_PART_COUNT, f"a soak needs at least {SOAK_PART_COUNT} minutes"
        with volume_cluster(public_images.store(), pool_size="3GiB") as lab:
            lab.start()
            return finish("confirm-soak", soak(lab, given.soak_minutes))

    with volume_cluster(public_images.store(), pool_size="3GiB", sites=[PUBLIC] * 3) as lab:
        lab.start()
        rows = measure(lab, given.rounds, given.seconds)
    if given.failovers:
        with volume_cluster(public_images.store(), can_lose_power=True) as lab:
            lab.use_default_node_wait()
            lab.start()
            rows.append(measure_failovers(deploy_gated(lab, "postgres", has_postgres=True), given.failovers))
    return finish("confirm", rows)


if __name__ == "__main__":
    sys.exit(main())
