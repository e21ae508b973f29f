"""The leader's decisions about deployments, without I/O or a clock.

`progress` chooses each stack's next step, and the other modules serve a deployment's log and its rehearsal. Whether it
is healthy or has failed is decided in `workloads.controllers.stacks.outcomes`, since an activation needs that too.
"""
