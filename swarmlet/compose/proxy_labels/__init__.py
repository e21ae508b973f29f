"""Translate Traefik container labels into ingress routes."""
