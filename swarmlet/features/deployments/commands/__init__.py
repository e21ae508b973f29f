"""The commands that create deployments and watch them. They have no rules of their own."""
