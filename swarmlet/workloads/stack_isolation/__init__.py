"""Derive an isolated copy of a stack: a clone, a preview, a rehearsal, a test restore or a restore under a new name.

The copy has its own volumes, networks and secrets, and one replica of each service. It has no outbound network,
published ports, routes, schedules or backups, and none of the privileges with which it could reach the original. The
creator of a clone may allow some of these (`model.clones`).

A copy must not admit any client that the original stack refuses:
- `fields` says for every field of a spec whether a copy keeps it, and `derivation` builds the copy from that table.
- `restrictions` records the original's access rules, and imposes them on the copy and on all Compose files that are
  deployed to it later. `route_restrictions` does so for ingress routes, which can overlap.
- `rollbacks` imposes them on a clone's earlier revisions.
- `names` gives the copy's volumes, networks and hosts their own names.
"""

from swarmlet.workloads.stack_isolation.derivation import (
    DATABASE_FILE_PATTERN,
    CopiedVolume,
    Isolation,
    collect_specs,
    select_services,
)
from swarmlet.workloads.stack_isolation.names import check_names_are_free
from swarmlet.workloads.stack_isolation.restrictions import (
    close_service,
    impose_restrictions,
    update_recorded_restrictions,
)
from swarmlet.workloads.stack_isolation.rollbacks import restrict_earlier_service, restrict_earlier_stack

__all__ = [
    "DATABASE_FILE_PATTERN",
    "CopiedVolume",
    "Isolation",
    "check_names_are_free",
    "close_service",
    "collect_specs",
    "impose_restrictions",
    "restrict_earlier_service",
    "restrict_earlier_stack",
    "select_services",
    "update_recorded_restrictions",
]
