"""From a Compose file to scheduled tasks: parsing, admission, scheduling, controllers, secrets and Kubernetes export."""
