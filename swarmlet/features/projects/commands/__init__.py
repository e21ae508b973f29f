"""The code with which the commands of other features read a project."""
