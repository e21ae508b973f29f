"""Derive an isolated copy of a stack: a clone, a preview, a rehearsal, a test restore or a restore beside production.

The copy has its own volumes, networks and secrets, and one replica of each service. It has no outbound network,
published ports, routes, schedules or backups, and none of the privileges with which it could reach the original.
A clone may ask for some of these (`model.clones`).

A copy admits no client that its original refuses:

- `fields` classifies every field of a spec, and `derivation` builds the copy through that table.
- `restrictions` records what the original refuses, and imposes that on the copy and on all files that are deployed to
  it later. `route_restrictions` does so for routes, where one route can close a part of another.
- `rollbacks` imposes it on a clone's earlier revisions.
- `names` gives the copy names of its own.
"""

from swarmlet.workloads.stack_isolation.derivation import (
    DATABASE_FILE_PATTERN,
    CopiedVolume,
    Isolation,
    collect_specs,
    select_services,
)
from swarmlet.workloads.stack_isolation.names import check_names_are_free
from swarmlet.workloads.stack_isolation.restrictions import close_service, follow_restrictions, impose_restrictions
from swarmlet.workloads.stack_isolation.rollbacks import restrict_earlier_service, restrict_earlier_stack

__all__ = [
    "DATABASE_FILE_PATTERN",
    "CopiedVolume",
    "Isolation",
    "check_names_are_free",
    "close_service",
    "collect_specs",
    "follow_restrictions",
    "impose_restrictions",
    "restrict_earlier_service",
    "restrict_earlier_stack",
    "select_services",
]
