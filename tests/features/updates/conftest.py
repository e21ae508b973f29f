"""The fixtures for a real registry, and for an agent that deploys from it."""

from tests.features.images.upstream.upstream_builders import deployer, repository, served, settings

__all__ = ["deployer", "repository", "served", "settings"]
