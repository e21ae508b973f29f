"""Finds newer images for the services, and applies them as rehearsed deployments, on request or by itself."""
