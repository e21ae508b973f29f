"""Sections of a service spec: container options, placement, rollout, ingress, jobs and autoscaling."""
