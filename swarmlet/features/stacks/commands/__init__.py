"""The commands that show and operate deployed stacks and their services, tasks, jobs, variables and networks."""
