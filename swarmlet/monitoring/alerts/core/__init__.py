"""Alerts: rules find conditions, conditions become incidents, and incidents are delivered. Decision record 0193."""
