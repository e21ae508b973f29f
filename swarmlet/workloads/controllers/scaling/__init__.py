"""Horizontal autoscaling and scale-to-zero."""
