"""Floating addresses (`ingress.vip`): one healthy node at a time has each of them on its link."""
