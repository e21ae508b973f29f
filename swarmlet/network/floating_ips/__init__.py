"""Floating IPs (`ingress.vip`): each is assigned to the network interface of one healthy node at a time."""
