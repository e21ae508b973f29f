"""From a Compose file to placed tasks: parsing, admission, scheduling, controllers, secrets and Kubernetes export."""
