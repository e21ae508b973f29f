"""A mypy plugin that checks the field names which pydantic accepts as plain strings or keywords.

- `model.model_copy(update={"name": value})`: the model has the field, and the value has its type.
- `**fields: FieldOf[Model]` in a signature: each keyword is a field of the model, and has its type.
- `View.from_sources(source, name=value)`: each keyword is a field, and every other field is an attribute of a source.
"""

from collections.abc import Callable

from mypy.nodes import ARG_NAMED_OPT, ARG_STAR2, DictExpr, StrExpr, TypeInfo, Var
from mypy.plugin import FunctionSigContext, MethodContext, MethodSigContext, Plugin
from mypy.subtypes import is_subtype
from mypy.types import AnyType, CallableType, Instance, Type, TypeVarType, UnionType, get_proper_type

SignatureContext = FunctionSigContext | MethodSigContext


class FieldsPlugin(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return {"model_copy": _check_copy, "from_sources": _check_sources}.get(fullname.rpartition(".")[2])

    def get_function_signature_hook(self, fullname: str) -> Callable[[SignatureContext], CallableType] | None:
        return _expand_fields if fullname.startswith("swarmlet.") else None

    get_method_signature_hook = get_function_signature_hook


def plugin(_version: str) -> type[Plugin]:
    return FieldsPlugin


def _fail(context: MethodContext, message: str) -> None:
    context.api.fail(message, context.context)


def _list_classes(type_: Type) -> list[TypeInfo]:
    """Return the classes that a value of the type may have, apart from None."""
    match proper := get_proper_type(type_):
        case Instance():
            return [proper.type]
        case UnionType():
            return [info for member in proper.items for info in _list_classes(member)]
        case TypeVarType():
            return _list_classes(proper.upper_bound)
    return _list_classes(proper.partial_fallback) if hasattr(proper, "partial_fallback") else []


def _find_fields(model: TypeInfo) -> dict[str, Type]:
    fields = {}
    for base in reversed(model.mro):
        for name, symbol in base.names.items() if not base.fullname.startswith(("pydantic.", "builtins.")) else ():
            node = symbol.node
            is_variable = isinstance(node, Var) and node.type and not node.is_classvar
            if is_variable and not name.startswith("_") and name != "model_config":
                fields[name] = node.type
    return fields


def _check_copy(context: MethodContext) -> Type:
    update = next(iter(context.args[0]), None)
    for model in _list_classes(context.type) if isinstance(update, DictExpr) else ():
        fields = _find_fields(model)
        for key, value in update.items:
            if not isinstance(key, StrExpr):
                continue
            if (expected := fields.get(key.value)) is None:
                _fail(context, f'"{model.name}" has no field "{key.value}"')
            elif not is_subtype(actual := context.api.get_expression_type(value, expected), expected):
                _fail(context, f'Field "{key.value}" of "{model.name}" has type "{expected}", not "{actual}"')
    return context.default_return_type


def _check_sources(context: MethodContext) -> Type:
    sources, keywords = context.arg_types[0], context.arg_names[1]
    for view in _list_classes(context.default_return_type):
        fields = _find_fields(view)
        filled = [*keywords, "lost"]  # the server adds the losses to a reply
        for name in keywords:
            if name is not None and name not in fields:
                _fail(context, f'"{view.name}" has no field "{name}"')
        if None in keywords:
            _fail(context, "Name each field, or pass a source, instead of unpacking a mapping")
        elif any(isinstance(get_proper_type(source), AnyType) for source in sources):
            continue  # only the check at run time can tell
        elif missing := [name for name in fields if name not in filled and not _has_attribute(sources, name)]:
            _fail(context, f'No source has these fields of "{view.name}": {", ".join(missing)}')
    return context.default_return_type


def _has_attribute(sources: list[Type], name: str) -> bool:
    """Return whether one of the sources has the attribute, whichever of its possible classes it has."""
    return any(classes and all(info.get(name) for info in classes) for classes in map(_list_classes, sources))


def _expand_fields(context: SignatureContext) -> CallableType:
    """Replace `**fields: FieldOf[Model]` with one optional keyword for each field of the model."""
    signature = context.default_signature
    if not signature.is_kw_arg or ARG_STAR2 in getattr(context.context, "arg_kinds", ()):
        return signature
    marker = get_proper_type(signature.arg_types[-1])
    if not isinstance(marker, Instance) or marker.type.name != "FieldOf":
        return signature
    if len(models := _list_classes(marker.args[0])) != 1:
        return signature
    names = signature.arg_names[:-1]
    fields = {name: type_ for name, type_ in _find_fields(models[0]).items() if name not in names}
    return signature.copy_modified(
        arg_types=[*signature.arg_types[:-1], *fields.values()],
        arg_kinds=[*signature.arg_kinds[:-1], *[ARG_NAMED_OPT] * len(fields)],
        arg_names=[*names, *fields],
    )
