"""Rolling reboots: the leader prepares one node at a time, commits its order to reboot, and waits for its recovery.

`core` decides the steps, from the measurements in `impact` and `health`. `component` commits and relays them.
"""
