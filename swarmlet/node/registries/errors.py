"""Failures to resolve or fetch an image. Messages give the cause and do not repeat the image's name."""

import math

from swarmlet.errors import SwarmletError


class UpstreamError(SwarmletError):
    """An image could not be resolved or fetched."""


class UpstreamUnavailable(UpstreamError):
    """The registry, or every voter, is unreachable, overloaded or failing. Cached content may be used instead."""


class TransientFailure(UpstreamUnavailable):
    """The registry has failed in a way that an immediate retry may cure."""


class RateLimited(UpstreamUnavailable):
    """The registry accepts no more requests for `wait_s`. Unless `is_stated`, that time is only an estimate."""

    def __init__(self, registry: str, wait_s: float, *, is_stated: bool = False) -> None:
        remedy = f"try again in {math.ceil(wait_s / 60)} min, or raise it with 'swarmlet image login {registry}'"
        super().__init__(f"the rate limit of {registry} is reached ({remedy})")
        self.wait_s = wait_s
        self.is_stated = is_stated


class ForbiddenAddress(UpstreamError):
    """A request would reach the node itself, or its cloud's metadata service."""


class UnexpectedStatus(UpstreamError):
    """The registry, or a server that it refers to, has responded with a status that the protocol does not have."""


class UpstreamDenied(UpstreamError):
    """The registry requires other credentials. Some registries also respond like this for a missing repository."""


class ImageNotFound(UpstreamError):
    """The registry has no such tag, manifest or blob."""
