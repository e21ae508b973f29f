"""Turns a deploy request into a `Deployment`."""

import asyncio
from typing import Any

from swarmlet.api.call import Call
from swarmlet.api.schema.stacks import (
    DeployRequest,
)
from swarmlet.features.secrets.changes import parse_secret_value
from swarmlet.features.stacks.deploy.workflow import Deployment
from swarmlet.model.ids import StackName


async def load_deployment(call: Call[Any], request: DeployRequest) -> Deployment:
    """Parse a request to deploy the stack in the call's path."""
    stack = StackName(call.path["stack"])
    agent = call.agent
    secrets = await asyncio.to_thread(
        lambda: {id_: parse_secret_value(agent.vault, id_, value) for id_, value in request.encrypted.items()}
    )
    return await Deployment.load(agent, call.principal, stack, request, secrets)
