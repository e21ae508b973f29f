"""Alerts, crash records and diagnosis of failing applications."""
