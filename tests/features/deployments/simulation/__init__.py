"""A deterministic simulation of operations that collide, under faults. Run `scripts/simulate releases --help`.

It extends the volume simulation, whose invariants still apply. The leader runs the real planner, reconciler and judge,
and the real cores of deployments, volumes, clones, backups and reboots. Consensus, gossip, containers, the restic
program and the thin shells around the cores are modelled.

| module | content |
|---|---|
| `schedules` | what happens when: two operations at once, a storm of them, or a repeated restore |
| `operations` | the user's requests |
| `invariants` | the rules that must hold |
| `cluster` | the leader's loop, and the test for whether all has settled |
| `deployments`, `backups`, `reboots` | the shells of these features |
| `hosts`, `restic_program` | containers, and restic with its locks |
"""
