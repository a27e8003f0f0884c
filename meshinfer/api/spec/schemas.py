"""Collects the JSON schemas of types for the OpenAPI document. pydantic writes them; this gives them names and texts."""

from __future__ import annotations

import ast
import inspect
import sys
from functools import cache
from typing import Any

from pydantic import BaseModel, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema

REFERENCE = "#/components/schemas/"

# Generated clients name their types after the schemas, so a module that moves keeps its prefix.
_RELEASED_PREFIXES = {
    "admin.instances": "control",
    "admin.models": "pulling",
    "openai.responses.request": "openai_responses",
}
# pydantic leaves these as they are if a validator runs before the limit is checked.
_LIMITS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}


class Schemas:
    """The schemas of all classes that were described, by name."""

    def __init__(self) -> None:
        self.by_name: dict[str, Any] = {}

    def describe(self, kind: Any, module: str) -> dict[str, Any]:
        """The schema of a type. That of a class is a reference.

        Args:
            kind: anything that pydantic can validate.
            module: determines the prefix of class names, because several protocols have a `ChatBody`.
        """
        module = module.removeprefix("meshinfer.api.")
        prefix = _RELEASED_PREFIXES.get(module, module.removeprefix("admin.").replace(".", "_")) + "."
        schema = TypeAdapter(kind).json_schema(
            ref_template=f"{REFERENCE}{prefix}{{model}}", schema_generator=_WithDocstrings
        )
        found = schema.pop("$defs", {})
        if isinstance(kind, type) and "properties" in schema:
            found[kind.__name__] = schema
            schema = {"$ref": f"{REFERENCE}{prefix}{kind.__name__}"}
        for name, definition in found.items():
            self.by_name[prefix + name.lstrip("_")] = _tidy(definition)
        return _tidy(schema)


class _WithDocstrings(GenerateJsonSchema):
    """Describes fields by their docstrings. pydantic's own option reads them at each start of an agent, for 70 ms."""

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        made = super().model_schema(schema)
        for name, text in _docstrings(schema["cls"]).items():
            if name in made.get("properties", {}):
                made["properties"][name]["description"] = text
        return made

    def field_title_should_be_set(self, schema: Any) -> bool:
        del schema
        return False


def _docstrings(model: type[Any]) -> dict[str, str]:
    """The docstrings of a class's fields, by field."""
    found: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if issubclass(base, BaseModel) and base is not BaseModel:
            found |= _docstrings_in(base.__module__).get(base.__name__, {})
    return found


@cache
def _docstrings_in(module: str) -> dict[str, dict[str, str]]:
    """The field docstrings of each class in a module."""
    classes = [
        node for node in ast.parse(inspect.getsource(sys.modules[module])).body if isinstance(node, ast.ClassDef)
    ]
    found: dict[str, dict[str, str]] = {}
    for one in classes:
        for field, below in zip(one.body, one.body[1:], strict=False):
            match field, below:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    found.setdefault(one.name, {})[name] = inspect.cleandoc(text)
                case _:
                    pass
    return found


def _tidy(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_tidy(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    tidy = {_LIMITS.get(key, key): _tidy(value) for key, value in schema.items() if key not in ("properties", "title")}
    if "properties" in schema:
        tidy["properties"] = {name: _tidy(field) for name, field in schema["properties"].items()}
    if "$ref" in tidy:
        tidy["$ref"] = tidy["$ref"].replace("._", ".")  # classes that are private to their module
    return tidy
