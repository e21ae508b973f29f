"""Certificates of hosts: got and renewed by the leader, and handed to the traffic process by every agent."""
