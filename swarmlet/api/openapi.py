"""Generates the OpenAPI 3.1 document from the routes' contracts.

Each operation also names the permission that it requires, as `x-permission` and `x-scope`.
"""

import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from aiohttp import web
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

import swarmlet
from swarmlet.api.authorization import get_permission_requirement
from swarmlet.api.contracts import BYTES, JSON, SESSION, ContractViolation, Payload, RouteContract, get_route_contract
from swarmlet.api.queries import Query
from swarmlet.api.schema import DASHBOARD_ROOT, PROBLEM_TYPE, REGISTRY_ROOT, Problem
from swarmlet.node.exec.frames import UPGRADE

Json = dict[str, Any]
References = Mapping[type[BaseModel], Json]
SECURITY = {"token": {"type": "http", "scheme": "bearer"}, "certificate": {"type": "mutualTLS"}}


def openapi_document(routes: Iterable[web.AbstractRoute]) -> bytes:
    """Return the OpenAPI document as JSON. This takes about a second of CPU time, so call it in a thread."""
    handlers = {
        (route.resource.canonical, route.method): route.handler
        for route in routes
        if route.resource is not None
        and route.method != "HEAD"
        and not route.resource.canonical.startswith((REGISTRY_ROOT, DASHBOARD_ROOT))
        and route.resource.canonical not in ("/", "/ui")  # redirects to the dashboard
    }
    contracts: dict[tuple[str, str], RouteContract] = {}
    for (path, method), handler in handlers.items():
        if (contract := get_route_contract(handler)) is None:
            raise ContractViolation(f"{method} {path} has no contract: register it through `ApiRoutes`")
        contracts[path, method] = contract
    payloads = [payload for contract in contracts.values() for payload in (*contract.body, *contract.returns)]
    models = [model for model in dict.fromkeys([Problem, *payloads]) if not isinstance(model, str)]
    by_model, schemas = models_json_schema(
        [(model, "validation") for model in models], ref_template="#/components/schemas/{model}"
    )
    references = {model: by_model[model, "validation"] for model in models}
    paths: dict[str, Json] = {}
    for (path, method), contract in sorted(contracts.items()):
        operation = _heading(handlers[path, method]) | _operation(path, method, contract, references)
        paths.setdefault(path, {})[method.lower()] = operation
    document = {
        "openapi": "3.1.0",
        "info": {"title": "swarmlet", "version": swarmlet.__version__},
        "security": [{name: []} for name in SECURITY],
        "paths": paths,
        "components": {"schemas": schemas["$defs"], "securitySchemes": SECURITY},
    }
    return json.dumps(document, allow_nan=False).encode()


def _heading(handler: Callable[..., Any]) -> Json:
    heading: Json = {
        "summary": handler.__name__.replace("_", " ").strip().capitalize(),
        "description": inspect.getdoc(handler) or "",
        "tags": [handler.__module__.rpartition(".")[2]],
    }
    if (requirement := get_permission_requirement(handler)) is None:
        return heading
    if requirement.right is None:
        return heading | {"security": []}
    return heading | {"x-permission": requirement.right, "x-scope": requirement.scope}


def _operation(path: str, method: str, contract: RouteContract, references: References) -> Json:
    parameters: list[Json] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in re.findall(r"{(\w+)}", path)
    ]
    query = dict(parameter for model in contract.query for parameter in _query_parameters(model))
    parameters += [{"name": name, "in": "query", "schema": schema} for name, schema in sorted(query.items())]
    if SESSION in contract.returns:
        success: Json = {"101": {"description": f"A session, for a request with 'Upgrade: {UPGRADE}'"}}
    else:
        success = {"200": {"description": "Success", "content": _content(contract.returns, references)}}
    problem = {"description": "A problem (RFC 9457)", "content": {PROBLEM_TYPE: {"schema": references[Problem]}}}
    operation: Json = {
        "operationId": "_".join([method.lower(), *re.findall(r"\w+", path.removeprefix("/v1"))]),
        "parameters": parameters,
        "responses": success | {"default": problem},
    }
    if contract.body:
        models = [payload for payload in contract.body if not isinstance(payload, str)]
        is_required = any(field.is_required() for model in models for field in model.model_fields.values())
        operation["requestBody"] = {"required": is_required, "content": _content(contract.body, references)}
    return operation


def _query_parameters(model: type[Query]) -> Iterator[tuple[str, Json]]:
    """Yield the name and schema of each parameter. A query string has no null: the parameter is omitted instead."""
    for name, field in model.model_json_schema()["properties"].items():
        schema = field | field.get("anyOf", [{}])[0]
        yield name, {key: value for key, value in schema.items() if key not in ("anyOf", "title") and value is not None}


def _content(payloads: Iterable[Payload], references: References) -> Json:
    content: Json = {}
    for payload in payloads:
        if isinstance(payload, str):
            content[payload] = {"schema": {"type": "string", "format": "binary"}} if payload == BYTES else {}
        else:
            content[JSON] = {"schema": references[payload]}
    return content
