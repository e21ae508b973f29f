"""Replace a stack's data with a sanitized copy of another stack's, as staging gets that of production.

The sanitizer runs on a temporary clone of the source, which no client reaches and which has the source's permissions.
So the stack, its snapshots, its replicas and its backups never hold the data before the sanitizer has succeeded.

1. `core.refreshes` records the refresh as a restore without operations, in the transaction that creates the clone.
2. `work` awaits the sanitizer, gives the clone's databases the stack's logins (`logins`), and stops the clone.
3. An ordinary restore (`stages.restore`) copies the clone's volumes. The stack keeps its code, and its init services
   run again.
"""
