"""Secrets and configs: how they are stored, looked after, and brought to the tasks that mount them."""
