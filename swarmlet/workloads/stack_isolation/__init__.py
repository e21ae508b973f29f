"""Derive an isolated copy of a stack: a clone, a preview, a rehearsal, a test restore or a restore beside production.

The copy has its own volumes, networks and secrets, and one replica of each service. It has no outbound network,
published ports, routes, schedules or backups, and none of the privileges with which it could reach the original.
A clone may ask for some of these (`model.clones`).

A copy admits no client that its original refuses:

- `fields` classifies every field of a spec, and `derivation` builds the copy through that table.
- `restrictions` records what the original refuses, and imposes that on the copy and on all files that are deployed to
  it later. `route_restrictions` does so for routes, where one route can close a part of another.
- `names` gives the copy names of its own.
"""

from swarmlet.workloads.stack_isolation.derivation import (
    DATABASE_FILE_PATTERN,
    CopiedVolume,
    Isolation,
    select_services,
)
from swarmlet.workloads.stack_isolation.names import check_names_are_free

__all__ = ["DATABASE_FILE_PATTERN", "CopiedVolume", "Isolation", "check_names_are_free", "select_services"]
