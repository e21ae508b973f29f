"""What the loss of one server would do to each stack.

`impact` finds the services that need a server, for reboots too. `prediction` adds failovers, replacements and backups,
and `views` puts the result into words.
"""
