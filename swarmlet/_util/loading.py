"""Load code on demand, without stalling the event loop.

An agent starts with the code that every node needs. The rest loads with the first request, call or object that needs
it: see `api.route_modules`, `LeaderDuty.modules` and `load_module`.
"""

import asyncio
import gc
import sys
from collections.abc import Iterable
from importlib import import_module
from types import ModuleType
from typing import get_args

from pydantic import BaseModel

_loaded: dict[str, ModuleType] = {}
"""The modules that `load_module` has finished."""


async def load_module(name: str) -> ModuleType:
    """Import a module and build its models in a thread. A later `import` of it then costs nothing."""
    if name not in _loaded:
        _loaded[name] = await asyncio.to_thread(_import_and_build, name)
    return _loaded[name]


def build_models(modules: Iterable[ModuleType]) -> None:
    """Build the validators of the pydantic models in some of swarmlet's modules.

    Models are otherwise built on first use, so that the CLI starts quickly. In the agent that would stall the event
    loop, also while it waits for a build in another thread, since pydantic has one lock for all.
    """
    visited: set[type[BaseModel]] = set()
    for module in modules:
        # Another thread may be importing the module. A class appears among its names only once it is complete.
        for value in list(vars(module).values()):
            if isinstance(value, type) and issubclass(value, BaseModel) and value.__module__ == module.__name__:
                _build_inner_models_first(value, visited)
                gc.collect(0)  # a build leaves cyclic garbage, which would otherwise pile up to 4 MB


def list_own_modules() -> dict[str, ModuleType]:
    """Return swarmlet's imported modules by name."""
    return {name: module for name, module in sys.modules.copy().items() if name.startswith("swarmlet.")}


def _import_and_build(name: str) -> ModuleType:
    earlier_modules = list_own_modules()
    module = import_module(name)
    build_models(new for new_name, new in list_own_modules().items() if new_name not in earlier_modules)
    return module


def _build_inner_models_first(annotation: object, visited: set[type[BaseModel]]) -> None:
    """Build the models in a type. A model shares the validators of those in its fields only if they exist already."""
    if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
        for argument in get_args(annotation):
            _build_inner_models_first(argument, visited)
    elif annotation not in visited:
        visited.add(annotation)
        for field in annotation.model_fields.values():
            _build_inner_models_first(field.annotation, visited)
        annotation.model_rebuild(raise_errors=False)
