"""Convert what an earlier version has stored to the present format, once and forwards.

docs/reference/compatibility.md lists the versions. Only this package knows an earlier format. A version that merely
adds fields with defaults needs no migration, and has a feature level instead (`model.releases`).
"""
