"""Run rounds of faults, each followed by a recovery period.

In each round, one or two hosts at a time suffer a fault (`faults`) while an operator deploys, scales and rolls back,
a developer builds and pushes images, and clients write and read. Then all faults are removed, and the cluster must
converge within `PEACE_WITHIN_S` (`checks`).

- Always: no acknowledged write is lost, no exclusive service runs twice, no event loop stalls, no data plane crashes.
- After each round: no agent, data plane or engine has grown, and tasks reach exactly the services they should
  (`names`). No acknowledged image is lost (`images`).
- At the end: no alert was unwanted (`alerts`).

The seed chooses the faults, but timing makes runs diverge. A run cannot be replayed, so it prints a timeline.
"""

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random

from msgspec import Struct

from lab import public_images
from lab.cluster import Agent, Cluster, cluster, eventually
from lab.hosts import why_no_namespaces
from lab.internet import PUBLIC, Link
from lab.volumes import volume_cluster
from soaking import checks, machines, volumes
from soaking.alerts import AlertJudge
from soaking.faults import FAULTS, Fault
from soaking.images import Developer
from soaking.names import Names
from soaking.timeline import Timeline, Violation
from soaking.workload import REQUESTS_A_SECOND, Clients, Marks, Operator

TROUBLE_S = 40.0
PEACE_WITHIN_S = 30.0
NAMES_WITHIN_S = 20.0
"""One check takes a second or two, and longer if a datagram is lost."""
SURPLUS_GONE_WITHIN_S = 20.0
"""Relays keep a burst's connections for some seconds, whereas a leak persists."""
FAULT_S = (1.0, 12.0)
AT_ONCE_MAX = 2
"""The most hosts, out of three, with a fault at once. The cluster sometimes loses its quorum."""
OPERATOR_EVERY_S = 8.0
PACE_S = 0.2
LOOK_EVERY_S = 0.5
"""The convergence poll interval. Each poll calls Podman on every host, which competes with recovery for CPU."""
RECORDS_EVERY_S = 5.0
"""Logs and heartbeats are cumulative and grow to megabytes, so they are read rarely."""


class Suffering(Struct):
    agent: Agent
    what: str
    until: float
    context: AbstractContextManager[None]


class Soak:
    def __init__(self, lab: Cluster, beats: Path, seed: int, faults: tuple[Fault, ...], timeline: Timeline) -> None:
        self._cluster, self._beats, self._seed, self._faults, self._timeline = lab, beats, seed, faults, timeline
        self._rng = Random(seed)
        self._operator = Operator(lab, beats, self._rng, timeline)
        self._developer = Developer(lab, seed, timeline)
        self._marks = Marks(lab)
        self._names = Names()
        self.alerts = AlertJudge(lab, timeline)
        self._at_first: dict[tuple[str, str], int] = {}
        self._most: dict[str, int] = {}
        """The peak of each quantity in any recovery period, by unit."""
        self._suffering: list[Suffering] = []

    def begin(self) -> None:
        for agent in self._cluster.agents:
            machines.prepare(agent)
        self._cluster.start()
        self.alerts.subscribe()
        self._operator.deploy()
        self._developer.deploy()
        self._come_to_rest(60.0)

    def round(self, number: int) -> None:
        """Run one round. Raises `Violation`."""
        clients = Clients(self._cluster, number, self._seed * 1000 + number)
        try:
            with self._developer.working():
                self._trouble()
            self._come_to_rest(PEACE_WITHIN_S)
            self._wait_until_clean(self._developer.find_lost_images, PEACE_WITHIN_S, "convergence")
            self._developer.deploy()
        except BaseException:
            try:
                clients.finish()
            except Violation as also:  # it must not take the place of the first one
                self._timeline.tell(f"besides: {also}")
            raise
        operations = clients.finish()
        self._marks.add(number)
        self._timeline.tell(
            f"round {number} is over: the cluster has converged, {operations} operations are linearizable"
        )

    def _trouble(self) -> None:
        end = time.monotonic() + TROUBLE_S
        operator_at = time.monotonic() + self._rng.uniform(0, OPERATOR_EVERY_S)
        records_at = time.monotonic() + RECORDS_EVERY_S
        while (now := time.monotonic()) < end:
            for fault in [other_fault for other_fault in self._suffering if other_fault.until <= now]:
                self._relieve(fault)
            if len(self._suffering) < AT_ONCE_MAX and self._rng.random() < PACE_S:
                self._afflict(now)
            if now >= operator_at and self._cluster.alive():
                operator_at = now + self._rng.uniform(1, 2 * OPERATOR_EVERY_S)
                self._operator.act()
            self._check_agents_run()
            self._names.keep_flows_busy()
            if now >= records_at:
                records_at = now + RECORDS_EVERY_S
                self._check_records()
            time.sleep(PACE_S)
        for fault in list(self._suffering):
            self._relieve(fault)

    def _afflict(self, now: float) -> None:
        healthy = [
            agent for agent in self._cluster.agents if all(fault.agent is not agent for fault in self._suffering)
        ]
        agent, fault = self._rng.choice(healthy), self._rng.choice(self._faults)
        context = fault(agent, self._cluster, self._rng)
        what = fault.__doc__ or fault.__name__
        self._timeline.tell(f"{agent.name}: {what}")
        self.alerts.fault_begins(agent.name, fault.__name__)
        context.__enter__()
        self._suffering.append(Suffering(agent, what, now + self._rng.uniform(*FAULT_S), context))

    def _relieve(self, fault: Suffering) -> None:
        self._suffering.remove(fault)
        fault.context.__exit__(None, None, None)
        self.alerts.fault_ends(fault.agent.name)
        self._timeline.tell(f"{fault.agent.name}: no longer: {fault.what}")

    def _come_to_rest(self, within_s: float) -> None:
        began = time.monotonic()
        self._wait_until_clean(checks.unrest, within_s, "the last fault")
        self._timeline.tell(f"converged after {time.monotonic() - began:.1f} s")
        self._wait_until_clean(self._names.unreached, NAMES_WITHIN_S, "convergence")
        # Checked separately, because a run is not missing before it is due.
        self._wait_until_clean(checks.missed_runs, checks.RUN_EVERY_S_MAX, "convergence")
        self._check_records()
        self._wait_until_clean(self._growth, SURPLUS_GONE_WITHIN_S, "convergence")
        self._timeline.tell(f"peak so far: {', '.join(f'{amount} {unit}' for unit, amount in self._most.items())}")

    def _wait_until_clean(self, check: Callable[[Cluster], list[str]], within_s: float, since: str) -> None:
        last, deadline = ["not checked yet"], time.monotonic() + within_s

        def is_right() -> bool:
            self._check_agents_run()
            last[:] = check(self._cluster)
            if not last and time.monotonic() > deadline:
                last.append("the first passing check finished after the deadline")
            return not last

        try:
            eventually("the cluster has converged", is_right, within_s, LOOK_EVERY_S)
        except AssertionError as error:
            found = f"{'; '.join(last)} ({error}){machines.overload()}"
            raise Violation(f"{within_s:.0f} s after {since}: {found}") from error

    def _check_agents_run(self) -> None:
        for agent in self._cluster.agents:
            if agent.process is not None and agent.process.poll() is not None:
                reported = agent.log_file.read_text().splitlines()[-1]
                raise Violation(f"{agent.name}'s agent has ended: {reported}")

    def _check_records(self) -> None:
        thaws = [thaw for agent in self._cluster.agents for thaw in agent.host.thaws]
        if overlaps := checks.exclusive_overlaps(self._beats, thaws):
            raise Violation(f"an exclusive service ran twice: {overlaps}")
        if stalls := self._cluster.stalls():
            raise Violation(f"an event loop stalled: {stalls[0]}")
        if crashes := checks.data_plane_crashes(self._cluster):
            raise Violation(f"a data plane process has crashed: {crashes[0]}")

    def _growth(self, lab: Cluster) -> list[str]:
        grown = []
        for (whose, unit), amount in checks.amounts(lab).items():
            first = self._at_first.setdefault((whose, unit), amount)
            self._most[unit] = max(amount, self._most.get(unit, 0))
            if amount - first > checks.GROWTH_MAX[unit]:
                grown.append(f"{whose} has grown: {amount} {unit}, {first} at first")
        return grown


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__.split("\n\n")[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", action="append", help="a fault's name; may be repeated (all of them by default)")
    parser.add_argument("--keep-logs", type=Path, help="copy the agents' logs there at the end")
    parser.add_argument("--volumes", action="store_true", help="soak PostgreSQL on volumes, with images, instead")
    parser.add_argument("--rtt", type=float, default=0, help="ms between the hosts, on links that lose 1 %% of packets")
    given = parser.parse_args()
    if reason := why_no_namespaces():
        print(f"soak: {reason}", file=sys.stderr)
        return 2
    known = {fault.__name__: fault for fault in (volumes.FAULTS if given.volumes else FAULTS)}
    if unknown := set(given.only or ()) - known.keys():
        parser.error(f"no such fault: {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    faults = tuple(known[name] for name in given.only) if given.only else tuple(known.values())
    sites = [PUBLIC] * 3 if given.rtt else []
    with (
        volume_cluster(public_images.store(), volumes.POOL_SIZE, sites, can_lose_power=True)
        if given.volumes
        else cluster(3, "podman", sites=sites, can_lose_power=True)
    ) as lab:
        if given.rtt:
            lab.internet.shape(Link(rtt_ms=given.rtt, jitter_ms=given.rtt / 5, loss=0.01))
        try:
            return (_soak_volumes if given.volumes else _soak)(lab, faults, given)
        finally:
            if given.keep_logs:
                given.keep_logs.mkdir(parents=True, exist_ok=True)
                for agent in lab.agents:
                    (given.keep_logs / f"{agent.name}.log").write_bytes(agent.log_file.read_bytes())


def _soak_volumes(lab: Cluster, faults: tuple[Fault, ...], given: argparse.Namespace) -> int:
    timeline = Timeline()
    lab.start()
    try:
        rounds = volumes.VolumeSoak(lab, given.seed, faults, timeline).run(given.minutes * 60)
    except Violation as violation:
        print(f"\nTimeline:\n{timeline.end()}\n\nVIOLATION with --seed {given.seed}: {violation}", flush=True)
        return 1
    print(f"{rounds} rounds with --seed {given.seed}: no violation")
    return 0


def _soak(lab: Cluster, faults: tuple[Fault, ...], given: argparse.Namespace) -> int:
    beats = lab.workspace.path / "beats"
    beats.mkdir()
    beats.chmod(0o777)
    timeline = Timeline()
    soak = Soak(lab, beats, given.seed, faults, timeline)
    rounds = 0
    try:
        soak.begin()
        with lab.under_load(
            REQUESTS_A_SECOND, "--seconds", str(given.minutes * 60 + TROUBLE_S + PEACE_WITHIN_S)
        ) as load:
            while time.monotonic() - timeline.began < given.minutes * 60:
                rounds += 1
                soak.round(rounds)
        answered = f"{load['answered']} of {load['sent']} requests were answered"
        if load["answered"] <= load["failed"]:
            raise Violation(f"only {answered}, though most hosts were healthy most of the time")
    except Violation as violation:
        print(f"\nTimeline:\n{timeline.end()}\n\nVIOLATION with --seed {given.seed}: {violation}", flush=True)
        return 1
    except Exception:
        print(f"\nTimeline with --seed {given.seed}:\n{timeline.end()}", flush=True)
        raise
    finally:
        unwanted = soak.alerts.finish()
    if unwanted:
        print(f"VIOLATION with --seed {given.seed}: {unwanted} unwanted alerts in {rounds} rounds; {answered}")
        return 1
    print(f"{rounds} rounds with --seed {given.seed}: no violation; {answered}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
