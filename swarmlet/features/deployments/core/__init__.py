"""The leader's decisions about deployments, without I/O or a clock.

`progress` chooses each stack's next step. `outcome` decides that a deployment is healthy or has failed. The other
modules serve its log and its rehearsal.
"""
