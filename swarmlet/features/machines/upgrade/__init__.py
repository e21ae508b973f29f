"""Rolling upgrades: the leader commits an order for each node, and a guard process on the node carries it out.

`core` decides the orders. In `node`, each agent relays its order to the `guard`, a separate systemd service.
"""
