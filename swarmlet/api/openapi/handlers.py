"""What a handler takes and answers, read from its source: a route says each thing once, in its code (decision 176).

These forms count, in the handler and in each function of the API but `would` to which it passes its request or query:

    body(request, Model)                    the body
    query.get("name"), query["name"]        a parameter; within `whole_number(…)` or `seconds(…)` a number
    flag(query, "name")                     a parameter that is true or false
    answer(value, …), or a view's result    the answer, where a constructor or an annotation gives its type
    streamed(request, {"Content-Type": T})  an answer of that media type
    upgraded(request, …)                    a session
"""

import ast
import inspect
import textwrap
from collections.abc import Callable
from types import GenericAlias
from typing import Any, get_args, get_origin

from msgspec import Struct
from pydantic import BaseModel

from swarmlet.api import requests
from swarmlet.api.schema import Listing
from swarmlet.api.sessions.upgrade import upgraded

CONSISTENCY = {"type": "string", "enum": ["local", "linearizable"]}
NUMBERS = {requests.whole_number: "integer", requests.seconds: "number"}


class HandlerShape(Struct):
    body: type[BaseModel] | None = None
    answer: type[BaseModel] | None = None
    stream: str | None = None
    is_session: bool = False
    query: dict[str, dict[str, Any]] = {}
    """The JSON schema of each parameter."""


def shape_of(handler: Callable[..., Any]) -> HandlerShape:
    function, shape = inspect.unwrap(handler), HandlerShape()
    if (shown := _model_of(function.__annotations__.get("return"))) is not None:
        shape.answer, shape.query["consistency"] = shown, CONSISTENCY
    functions = [function]
    for each in functions:
        functions += [called for called in _Source(each).read_into(shape) if called not in functions]
    return shape


class _Source:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._globals = function.__globals__
        self._nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))

    def read_into(self, shape: HandlerShape) -> list[Callable[..., Any]]:
        """Gives the functions that get its request or query."""
        further = []
        for node in self._nodes:
            if (name := _parameter(node)) is not None:
                shape.query.setdefault(name, CONSISTENCY if name == "consistency" else {"type": "string"})
            if isinstance(node, ast.Call) and inspect.isfunction(called := self._value(node.func)):
                self._read_call(called, node.args, shape)
                is_passed = any(ast.unparse(each) in ("request", "query", "request.query") for each in node.args)
                if is_passed and called is not requests.would and called.__module__.startswith("swarmlet.api."):
                    further.append(inspect.unwrap(called))
        return further

    def _read_call(self, called: Callable[..., Any], arguments: list[ast.expr], shape: HandlerShape) -> None:
        match arguments:
            case [_, model] if called is requests.body:
                shape.body = _model_of(self._value(model))
            case _ if called is upgraded:
                shape.is_session = True
            case [said, *_] if called is requests.answer:
                shape.answer = shape.answer or _model_of(self._type(said))
            case [_, ast.Constant(str(name))] if called is requests.flag:
                shape.query[name] = {"type": "boolean"}
            case [_, ast.Constant(str(name))] if called in NUMBERS and name in map(_parameter, self._nodes):
                shape.query[name] = {"type": NUMBERS[called], "minimum": 0}
            case [_, ast.Dict(names, values)] if called is requests.streamed:
                shape.stream = dict(zip(map(self._value, names), map(self._value, values), strict=True))["Content-Type"]

    def _value(self, node: ast.expr | None) -> Any:
        """Of a constant or of a module's name; None for anything else."""
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name):
                return self._globals.get(name)
            case ast.Attribute(owner, name):
                return getattr(self._value(owner), name, None)
            case ast.Subscript(ast.Name("list" | "Listing"), item):
                return GenericAlias(list, self._value(item))
        return None

    def _type(self, node: ast.expr) -> Any:
        match node:
            case ast.Await(value):
                return self._type(value)
            case ast.ListComp(item):
                return GenericAlias(list, self._type(item))
            case (
                ast.Call(ast.Attribute(_, "to_thread"), [called, *_])
                | ast.Call(ast.Attribute(called, "of"))
                | ast.Call(called)
            ):
                found = self._value(called)
                return found.__annotations__.get("return") if inspect.isfunction(found) else found
            case ast.Name(name):
                return self._type_of_variable(name)
        return None

    def _type_of_variable(self, name: str) -> Any:
        for node in self._nodes:
            match node:
                case ast.AnnAssign(ast.Name(assigned), annotation) if assigned == name:
                    return self._value(annotation)
                case ast.Assign([ast.Name(assigned)], value) if assigned == name:
                    return self._type(value)
        return None


def _parameter(node: ast.AST) -> str | None:
    match node:
        case ast.Call(ast.Attribute(of, "get"), [ast.Constant(str(name)), *_]) | ast.Subscript(
            of, ast.Constant(str(name))
        ):
            return name if ast.unparse(of) in ("query", "request.query") else None
    return None


def _model_of(kind: Any) -> type[BaseModel] | None:
    """A list is answered as a `Listing`."""
    if get_origin(kind) is list and (item := _model_of(get_args(kind)[0])) is not None:
        kind = Listing.__class_getitem__(item)
    return kind if isinstance(kind, type) and issubclass(kind, BaseModel) else None
