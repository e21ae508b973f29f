"""The routes that create, show, approve and cancel deployments, and that roll back and restore stacks."""
