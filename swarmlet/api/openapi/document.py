"""The OpenAPI 3.1 document of an app's routes. Each operation names its right as `x-right` and `x-scope`."""

import inspect
import json
import re
from collections.abc import Callable, Iterable
from typing import Any

from aiohttp import web
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

import swarmlet
from swarmlet.api.access.rights import requirement_of
from swarmlet.api.openapi.handlers import HandlerShape, shape_of
from swarmlet.api.requests import PLAN
from swarmlet.api.resources import kv
from swarmlet.api.schema import DRY_RUNS, PROBLEM_TYPE, Problem, WriteReply
from swarmlet.api.schema.policies import PolicyReport
from swarmlet.api.schema.stacks import PlanView
from swarmlet.node.exec.frames import UPGRADE

Json = dict[str, Any]
VALUES = kv.ROOT + "{key}"
BYTES = {kv.BYTES: {"schema": {"type": "string", "format": "binary"}}}
SECURITY = {"token": {"type": "http", "scheme": "bearer"}, "certificate": {"type": "mutualTLS"}}


def openapi_document(routes: Iterable[web.AbstractRoute]) -> bytes:
    """It reads source files and keeps a core busy for a second: for a thread."""
    handlers = {
        (route.resource.canonical, route.method): route.handler
        for route in routes
        if route.resource is not None and route.method != "HEAD"
    }
    shapes = {place: _shape(*place, handler) for place, handler in handlers.items()}
    models = dict.fromkeys([Problem, *(each for shape in shapes.values() for each in (shape.body, shape.answer))])
    references, schemas = models_json_schema(
        [(model, "validation") for model in models if model], ref_template="#/components/schemas/{model}"
    )
    paths: dict[str, Json] = {}
    for (path, method), shape in sorted(shapes.items()):
        operation = _operation(path, method, shape, lambda model: {"schema": references[model, "validation"]})
        paths.setdefault(path, {})[method.lower()] = _heading(handlers[path, method]) | operation
    document = {
        "openapi": "3.1.0",
        "info": {"title": "swarmlet", "version": swarmlet.__version__},
        "security": [{name: []} for name in SECURITY],
        "paths": paths,
        "components": {"schemas": schemas["$defs"], "securitySchemes": SECURITY},
    }
    return json.dumps(document, allow_nan=False).encode()


def _shape(path: str, method: str, handler: Callable[..., Any]) -> HandlerShape:
    shape = shape_of(kv.OBJECT_HANDLERS[method] if path == VALUES else handler)
    if path.startswith((DRY_RUNS, PLAN)) and shape.answer is not PolicyReport:
        shape.answer = PlanView
    elif path == VALUES and method != "GET":
        shape.answer = WriteReply
    return shape


def _heading(handler: Callable[..., Any]) -> Json:
    heading: Json = {
        "summary": handler.__name__.replace("_", " ").strip().capitalize(),
        "description": inspect.getdoc(handler) or "",
        "tags": [handler.__module__.rpartition(".")[2]],
    }
    if (needed := requirement_of(handler)) is None:
        return heading
    if needed.right is None:
        return heading | {"security": []}
    return heading | {"x-right": needed.right, "x-scope": needed.scope}


def _operation(path: str, method: str, shape: HandlerShape, of: Callable[[type[BaseModel]], Json]) -> Json:
    parameters: list[Json] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in re.findall(r"{(\w+)}", path)
    ]
    parameters += [{"name": name, "in": "query", "schema": schema} for name, schema in sorted(shape.query.items())]
    answered = ({kv.JSON: of(shape.answer)} if shape.answer else {}) | ({shape.stream: {}} if shape.stream else {})
    operation: Json = {
        "operationId": "_".join([method.lower(), *re.findall(r"\w+", path.removeprefix("/v1"))]),
        "parameters": parameters,
        "responses": {
            "200": {"description": "Success", "content": answered or (BYTES if path == VALUES else {"*/*": {}})},
            "default": {"description": "A problem (RFC 9457)", "content": {PROBLEM_TYPE: of(Problem)}},
        },
    }
    if shape.is_session:
        del operation["responses"]["200"]
        operation["responses"]["101"] = {"description": f"A session, for a request with 'Upgrade: {UPGRADE}'"}
    if shape.body is not None:
        is_required = any(field.is_required() for field in shape.body.model_fields.values())
        operation["requestBody"] = {"required": is_required, "content": {kv.JSON: of(shape.body)}}
    elif (path, method) == (VALUES, "PUT"):
        operation["requestBody"] = {"content": BYTES}
    return operation
