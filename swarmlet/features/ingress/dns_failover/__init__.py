"""Keeps the address records of the routes' hosts on the healthy ingress nodes."""
