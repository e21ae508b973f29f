"""Failures to resolve or fetch an image. Messages give the cause and do not repeat the image's name."""

from swarmlet.errors import SwarmletError


class UpstreamError(SwarmletError):
    """An image could not be resolved or fetched."""


class UpstreamUnavailable(UpstreamError):
    """The registry, or every voter, is unreachable, overloaded or failing. Cached content may be used instead."""


class UpstreamDenied(UpstreamError):
    """The registry requires other credentials. Some registries also respond like this for a missing repository."""


class ImageNotFound(UpstreamError):
    """The registry has no such tag, manifest or blob."""
