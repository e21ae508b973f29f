"""The measurement of database servers, through their own clients in their own containers.

Nothing here is specific to an engine. `features/databases/engines/` has the logins, the dialects and the lock probes.
"""
