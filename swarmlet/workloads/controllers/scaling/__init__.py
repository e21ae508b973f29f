"""How many replicas an autoscaled service has."""
