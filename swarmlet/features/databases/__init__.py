"""The knowledge of each database engine: how to flush, examine, dump, load, profile and convert its data.

- `engines/` has one module or package for each engine, with all of its scripts and SQL.
- `interface` names the parts of an engine. `sql` and `locks` describe the parts that a rehearsal uses.
- `table` lists the engines, and finds the part that another feature needs.
- `scripts` and `directories` answer the questions that involve all engines at once.
- `temporary` decides what the containers of loads and conversions get of a service.

The package is pure. Volumes, backups, rehearsals and deployments run what it returns. `model/databases.py` recognizes
which engine a service runs, because the core needs that too.
"""
