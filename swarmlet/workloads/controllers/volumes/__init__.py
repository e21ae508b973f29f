"""Volumes in the reconcile pass: provisioning, placement groups, nodes with data, and excluding a second writer."""
