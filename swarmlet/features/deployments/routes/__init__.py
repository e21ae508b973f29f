"""The routes that create, show, approve and cancel deployments."""
