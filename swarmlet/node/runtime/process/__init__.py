"""A runtime that runs tasks as plain processes, for hosts without Podman."""
