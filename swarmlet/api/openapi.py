"""Generates the OpenAPI 3.1 document from the endpoints' declarations.

Each operation also names the permission that it requires, as `x-permission` and `x-scope`.
"""

import inspect
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

import swarmlet
from swarmlet.api.endpoint import PATH_PARAMETER, DryRun
from swarmlet.api.queries import LossQuery, Query, ReadQuery
from swarmlet.api.routes import Route, get_reply_model
from swarmlet.api.schema import BYTES, JSON, JSON_LINES, PROBLEM_TYPE, Problem
from swarmlet.api.schema.stacks import PlanView
from swarmlet.node.exec.frames import UPGRADE

Json = dict[str, Any]
References = Mapping[type[BaseModel], Json]
SECURITY = {"token": {"type": "http", "scheme": "bearer"}, "certificate": {"type": "mutualTLS"}}


def openapi_document(routes: Iterable[Route]) -> bytes:
    """Return the OpenAPI document as JSON. This takes about a second of CPU time, so call it in a thread."""
    routes = sorted(routes, key=lambda route: (route.endpoint.path, route.endpoint.method))
    # Generate the schemas of all request and response models together, so that they share their definitions.
    models: list[type[BaseModel]] = [Problem, PlanView]
    for route in routes:
        produces_json = JSON in route.endpoint.produces or JSON_LINES in route.endpoint.produces
        reply = get_reply_model(route.endpoint) if produces_json else None
        models += [model for model in (route.endpoint.body, reply) if model]
    by_model, schemas = models_json_schema(
        [(model, "validation") for model in dict.fromkeys(models)], ref_template="#/components/schemas/{model}"
    )
    references = {model: by_model[model, "validation"] for model in models}

    paths: dict[str, Json] = {}
    for route in routes:
        endpoint = route.endpoint
        paths_of_route = (endpoint.path, endpoint.dry_run_path) if endpoint.dry_run else (endpoint.path,)
        for path in paths_of_route:
            operation = _describe_route(route) | _build_operation(route, path, references)
            paths.setdefault(path, {})[endpoint.method.lower()] = operation

    document = {
        "openapi": "3.1.0",
        "info": {"title": "swarmlet", "version": swarmlet.__version__},
        "security": [{name: []} for name in SECURITY],
        "paths": dict(sorted(paths.items())),
        "components": {"schemas": schemas["$defs"], "securitySchemes": SECURITY},
    }
    return json.dumps(document, allow_nan=False).encode()


def _describe_route(route: Route) -> Json:
    """Return an operation's summary, description, tag and permission, from its handler and its endpoint."""
    access = route.endpoint.access
    heading: Json = {
        "summary": route.source.__name__.replace("_", " ").strip().capitalize(),
        "description": inspect.getdoc(route.source) or "",
        "tags": [route.source.__module__.removeprefix("swarmlet.features.").partition(".")[0]],
    }
    if not access.permissions:
        return heading | {"security": []}
    return heading | {"x-permission": access.permissions[0], "x-scope": access.scope}


def _build_operation(route: Route, path: str, references: References) -> Json:
    """Return the parameters, request body and responses of a route at `path`, which may be its dry-run path."""
    endpoint = route.endpoint
    is_dry_run = path != endpoint.path
    parameters: list[Json] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in PATH_PARAMETER.findall(path)
    ]
    # Reads and dry runs also accept the `consistency` parameter of `ReadQuery`.
    query_models: list[type[Query] | None] = [endpoint.query, ReadQuery if route.is_view or is_dry_run else None]
    if endpoint.destroys:
        query_models.append(LossQuery)
    schemas_by_name: dict[str, Json] = {}
    for model in query_models:
        if model:
            schemas_by_name.update(_query_parameters(model))
    parameters += [{"name": name, "in": "query", "schema": schema} for name, schema in sorted(schemas_by_name.items())]

    if endpoint.is_session:
        success: Json = {"101": {"description": f"A session, for a request with 'Upgrade: {UPGRADE}'"}}
    else:
        reply = PlanView if is_dry_run and endpoint.dry_run is DryRun.PLAN else get_reply_model(endpoint)
        success = {
            "200": {"description": "Success", "content": _describe_content(endpoint.produces, reply, references)}
        }

    problem = {"description": "A problem (RFC 9457)", "content": {PROBLEM_TYPE: {"schema": references[Problem]}}}
    operation: Json = {
        "operationId": "_".join([endpoint.method.lower(), *re.findall(r"\w+", path.removeprefix("/v1"))]),
        "parameters": parameters,
        "responses": success | {"default": problem},
    }
    if body := endpoint.body:
        is_required = any(field.is_required() for field in body.model_fields.values())
        content = _describe_content((JSON, *endpoint.consumes), body, references)
        operation["requestBody"] = {"required": is_required, "content": content}
    elif endpoint.consumes:
        operation["requestBody"] = {
            "required": False,
            "content": _describe_content(endpoint.consumes, None, references),
        }
    return operation


def _query_parameters(model: type[Query]) -> Iterator[tuple[str, Json]]:
    """Yield the name and schema of each parameter. A query string has no null: the parameter is omitted instead."""
    for name, field in model.model_json_schema()["properties"].items():
        # An optional field's schema is `anyOf: [TYPE, null]`. Keep only TYPE.
        non_null_schema = field["anyOf"][0] if "anyOf" in field else {}
        schema = field | non_null_schema
        parameter = {}
        for key, value in schema.items():
            if key not in ("anyOf", "title") and value is not None:
                parameter[key] = value
        yield name, parameter


def _describe_content(media_types: Iterable[str], model: type[BaseModel] | None, references: References) -> Json:
    """Return an OpenAPI `content` object: the schema for each media type, where there is one."""
    content: Json = {media_type: {} for media_type in media_types}
    if JSON in content and model is not None:
        content[JSON] = {"schema": references[model]}
    if BYTES in content:
        content[BYTES] = {"schema": {"type": "string", "format": "binary"}}
    return content
