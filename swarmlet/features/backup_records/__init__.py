"""The cluster's records of backups: lookups, schedules, redundancy and problems. Pure.

Volumes, stacks and alerts read them, so they come early in the order of features. `backups` takes and restores backups.
"""
