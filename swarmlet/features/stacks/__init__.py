"""Stacks and their services, jobs and tasks: their views, variables, logs and removal. `deployments` deploys them."""
