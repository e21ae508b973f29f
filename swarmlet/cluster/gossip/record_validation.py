"""Validation of peers' gossip records. A record with an impossible value is treated as absent.

A signature proves who wrote a record, not that it is true. Addresses and ports end up in other hosts' firewall rules
and numbers in the leader's calculations, and a malicious node must not break either. The models can't check this
themselves, since a released field is never narrowed.
"""

import math
import re
from collections.abc import Iterable, Mapping
from itertools import chain

from swarmlet.model import observed as records
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import is_ip_address, is_peer_address
from swarmlet.model.volumes import CopyReport

PORT_MAX = 65_535
AMOUNT_MAX = 1 << 62
CPUS_MAX = 1 << 32
DEVICES_MAX = 1 << 32
WALL_TIME_MAX = 1e11
"""A Unix timestamp in the year 5138."""
DIGEST = re.compile(r"([a-z0-9]+:[0-9a-f]+)?")


def find_invalid_field(record: FrozenModel) -> str:
    """Return the name of the record's first field with an impossible value, or "" if there is none."""
    return next((name for name, is_plausible in _check_fields(record).items() if not is_plausible), "")


def _is_finite_series(series: Mapping[str, float]) -> bool:
    return all(map(math.isfinite, series.values()))


def _check_fields(record: FrozenModel) -> dict[str, bool]:
    """Return, for each checked field of a peer's record, whether its value is plausible."""
    match record:
        case records.TaskStatus(address=address, endpoints=endpoints):
            return {
                "address": not address or is_ip_address(address),
                "endpoints": all(
                    _all_in_range((endpoint.port, endpoint.target_port), PORT_MAX) for endpoint in endpoints
                ),
                "changed_at": _all_in_range([record.changed_at], WALL_TIME_MAX),
                "image_digest": bool(DIGEST.fullmatch(record.image_digest)),
                "last_crash": record.last_crash is None or _is_plausible_crash(record.last_crash),
                "restarts": _all_in_range([record.restarts]),
            }
        case records.NodeFacts():
            return {
                "cpus": _all_in_range([record.cpus], CPUS_MAX),
                "memory_bytes": _all_in_range([record.memory_bytes]),
                "devices": _all_in_range(record.devices.values(), DEVICES_MAX),
                "vips": all(map(is_ip_address, (*record.vips, *record.configured_vips))),
            }
        case records.NodeConnectivity(other_addresses=addresses):
            return {"other_addresses": all(map(is_peer_address, addresses))}
        case records.HostPorts(agent=agent, others=others, foreign=foreign):
            return {
                "agent": _all_in_range(agent, PORT_MAX),
                "others": _all_in_range((*others, *foreign), PORT_MAX),
                "bound_addresses": all(map(is_ip_address, chain.from_iterable(record.bound_addresses.values()))),
            }
        case records.CanaryCounts(requests=requests, errors=errors, slow=slow):
            return {"requests": _all_in_range((requests, errors, slow))}
        case CopyReport(snapshots=snapshots):
            sizes = (record.used_bytes or 0, record.free_bytes or 0, record.copied_bytes, record.total_bytes)
            return {
                "epoch": _all_in_range([record.epoch]),
                "bytes": _all_in_range(sizes),
                "synced_at": _all_in_range([record.synced_at, record.replica_age_s or 0], WALL_TIME_MAX),
                "snapshots": _all_in_range((snapshot.created_at for snapshot in snapshots), WALL_TIME_MAX),
            }
        case records.NodeUsage(tasks=tasks, metrics=metrics):
            return {
                "tasks": all(map(_all_in_range, tasks.values())),
                "metrics": all(map(_is_finite_series, metrics.values())),
            }
    return {}


def _is_plausible_crash(crash: records.LastCrash) -> bool:
    has_valid_cause = re.fullmatch(r"[a-z_]{1,32}", crash.by) is not None
    return (
        has_valid_cause
        and _all_in_range((crash.at, crash.ran_s), WALL_TIME_MAX)
        and _all_in_range([crash.memory_peak_bytes or 0])
    )


def _all_in_range(values: Iterable[float], highest: float = AMOUNT_MAX) -> bool:
    """Return whether all values are between 0 and `highest`. NaN is not."""
    return all(0 <= value <= highest for value in values)
