"""Generator of the schemas in openapi.yaml and of the types in wire.ts: `python tools/wire_types.py`.

Each field comes from its msgspec type: bounds from the annotation (see `wire.document`), and the description from the docstring
below the field. `wire_schemas.yaml` gives the types their published names.

In a request, a field with a default may be absent or null. In a response, a field is required unless the encoder can omit the
field. No schema has a `default`, because type generators make a property with a default required.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import pkgutil
import re
import sys
import textwrap
from collections.abc import Collection
from pathlib import Path
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec
import yaml
from msgspec import inspect as types

from holdfast import wire
from holdfast.protocol.grants import GrantView, LockGrantView

ROOT: Final = Path(__file__).resolve().parents[1]
OPENAPI: Final = ROOT / "coordinator/holdfast_coordinator/http/openapi.yaml"
TYPESCRIPT: Final = ROOT / "client/typescript/src/wire.ts"
CATALOG: Final = yaml.safe_load((ROOT / "tools/wire_schemas.yaml").read_text())
COMMAND: Final = "python tools/wire_types.py"
REFERENCE_PREFIX: Final = "#/components/schemas/"
NULL: Final = {"type": "null"}

Schema = dict[str, Any]


@functools.cache
def read_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Return the docstrings of a module's fields by class and name. The class of a type alias is an empty string."""
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    scopes = {node.name: node.body for node in tree.body if isinstance(node, ast.ClassDef)}
    found = {}
    for scope, body in (scopes | {"": tree.body}).items():
        for pair in itertools.pairwise(body):
            match pair:
                case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]), ast.Expr(
                    ast.Constant(str(text))
                ):
                    found[scope, name] = inspect.cleandoc(text)
    return found


def describe(struct: type, field: str | None = None) -> Schema:
    """Return the `description` keyword of a struct or of one field, or no keyword if there is no docstring."""
    # `GrantView` is created at run time, so it has no source code from which to read docstrings.
    owners = (LockGrantView, wire.AttemptDetails) if struct is GrantView else struct.__mro__
    for owner in itertools.takewhile(lambda each: each is not msgspec.Struct, owners):
        docstrings = read_docstrings(owner.__module__)
        if text := docstrings.get((owner.__name__, field)) if field else owner.__doc__:
            return {"description": inspect.cleandoc(text)}
    return {}


def resolve_constant(value: Any) -> Any:
    """Return the constant or the values of the `Literal` that a `module:NAME` stands for, and any other value unchanged."""
    if isinstance(value, str) and re.fullmatch(r"holdfast[\w.]*:\w+", value):
        constant = pkgutil.resolve_name(value)
        return get_args(constant) or constant
    return value


def inspect_type(annotation: Any) -> types.Type:
    """Return msgspec's description of a type, even of a union that msgspec can encode but not decode."""
    if get_origin(annotation) not in (Union, UnionType):
        return types.type_info(annotation)
    members = [each for each in get_args(annotation) if each is not msgspec.UnsetType]
    return types.UnionType(tuple(map(types.type_info, members)))


def refer_to(name: str) -> Schema:
    """Return a reference to a named schema."""
    return {"$ref": REFERENCE_PREFIX + name}


def read_reference(schema: Schema) -> str:
    """Return the name to which a schema refers, or an empty string if the schema is not a reference."""
    return str(schema.get("$ref", "")).removeprefix(REFERENCE_PREFIX)


def list_types(schema: Schema) -> list[str]:
    """Return the `type` keyword of a schema as a list."""
    found = schema.get("type", [])
    return [found] if isinstance(found, str) else found


class SchemaBuilder:
    """A converter of msgspec types to JSON Schema.

    `msgspec.json.schema` describes what a tolerant client can decode. The contract describes what a node accepts and sends.
    """

    def __init__(self) -> None:
        self._messages = [
            (group, name, pkgutil.resolve_name(f"{module}:{struct}"))
            for group, modules in CATALOG["messages"].items()
            for module, structs in modules.items()
            for name, struct in structs.items()
        ]
        self._names = {struct: name for _, name, struct in self._messages}
        self._aliases: dict[str, Schema] = {}
        self._group = ""

    def build(self) -> dict[str, Schema]:
        """Return all named schemas: first the types of fields, and then the messages."""
        messages = {}
        for group, name, struct in self._messages:
            self._group = group
            rules = CATALOG["rules"].get(name, {})
            messages[name] = self._convert_struct(struct, rules)
        return dict(sorted(self._aliases.items())) | messages

    def _describe_alias(self, name: str) -> Schema:
        for struct in self._names:
            if text := read_docstrings(struct.__module__).get(("", name)):
                return {"description": text}
        return {}

    def _convert_struct(self, struct: Any, rules: Schema) -> Schema:
        required, properties = [], {}
        for field in msgspec.structs.fields(struct):
            if struct.__struct_config__.forbid_unknown_fields:
                is_required = field.required or field.name in rules.get("required", ())
                schema = self._convert(inspect_type(field.type), keep_null=not is_required)
                if not is_required and self._group == "requests":
                    schema = self._allow_null(schema)
            else:
                is_required, schema = self._convert_response_field(struct, field)
            properties[field.encode_name] = schema | describe(struct, field.name)
            if is_required:
                required.append(field.encode_name)
        schema = describe(struct) | {"type": "object"}
        if self._group != "open_responses":
            schema["additionalProperties"] = False
        if required:
            schema["required"] = required
        return schema | {"properties": properties} | rules

    def _convert_response_field(
        self, struct: Any, field: msgspec.structs.FieldInfo
    ) -> tuple[bool, Schema]:
        """Return whether a response always has a field, and the schema of the field."""
        marks = getattr(inspect_type(field.type), "extra", None) or {}
        is_unset = field.default is msgspec.UNSET
        is_omitted = not field.required and (is_unset or struct.__struct_config__.omit_defaults)
        is_never_null = "set_by_nodes" in marks or (is_omitted and field.default is None)
        is_required = "added_later" not in marks and ("set_by_nodes" in marks or not is_omitted)
        return is_required, self._convert(inspect_type(field.type), keep_null=not is_never_null)

    def _convert(self, kind: types.Type, *, keep_null: bool = True) -> Schema:
        match kind:
            case types.Metadata():
                schema = self._convert(kind.type, keep_null=keep_null)
                for keyword, value in (kind.extra_json_schema or {}).items():
                    schema[keyword] = resolve_constant(value)
                if name := schema.pop("title", None):
                    self._aliases.setdefault(name, schema | self._describe_alias(name))
                    return refer_to(name)
                return schema
            case types.UnionType():
                return self._convert_union(kind, keep_null=keep_null)
            case types.StructType():
                name = self._names.get(kind.cls)
                return refer_to(name) if name else self._convert_struct(kind.cls, {})
            case types.CollectionType():
                return {"type": "array", "items": self._convert(kind.item_type)}
            case types.DictType():
                return {"type": "object", "additionalProperties": self._convert(kind.value_type)}
        return convert_scalar(kind)

    def _convert_union(self, union: types.UnionType, *, keep_null: bool) -> Schema:
        members = [self._convert(each) for each in union.types if each != types.NoneType()]
        if len(members) == 1:
            schema = members[0]
        elif all(each.keys() == {"type"} for each in members):
            schema = {"type": [each["type"] for each in members]}
        else:
            schema = {"anyOf": members}
        return self._allow_null(schema) if keep_null and union.includes_none else schema

    def _allow_null(self, schema: Schema) -> Schema:
        name = read_reference(schema)
        target = self._aliases.get(name, schema)
        if "null" in list_types(target) or NULL in target.get("oneOf", target.get("anyOf", ())):
            return schema
        # In a response, keep the `$ref` to a type that has its own description.
        is_described = "description" in target and self._group.endswith("responses")
        if name in CATALOG["optional"] and not is_described:
            bounds = {key: value for key, value in target.items() if key != "description"}
            self._aliases[f"Optional{name}"] = self._allow_null(bounds)
            return refer_to(f"Optional{name}")
        if name or "const" in schema:
            return {"oneOf": [schema, NULL]}
        if "anyOf" in schema:
            return schema | {"anyOf": [*schema["anyOf"], NULL]}
        values = {"enum": [*schema["enum"], None]} if "enum" in schema else {}
        return schema | {"type": [*list_types(schema), "null"]} | values


def convert_scalar(kind: types.Type) -> Schema:
    """Return the schema of a number, a string or a boolean."""
    match kind:
        case types.IntType() | types.FloatType():
            name = "integer" if isinstance(kind, types.IntType) else "number"
            schema = {"type": name, "minimum": kind.ge, "maximum": kind.le}
            return {key: value for key, value in schema.items() if value is not None}
        case types.LiteralType() if all(isinstance(each, str) for each in kind.values):
            return {"type": "string", "enum": list(kind.values)}
        case types.StrType():
            return {"type": "string"}
        case types.BoolType():
            return {"type": "boolean"}
    raise TypeError(f"{kind} has no JSON Schema; add a case to `convert_scalar`")


def build_yaml_node(value: Any, keyword: str = "") -> yaml.Node:
    """Return the YAML node of a part of a schema. Leaves get the flow style, and so take one line each."""
    if isinstance(value, dict):
        pairs = [(build_yaml_node(key), build_yaml_node(each, key)) for key, each in value.items()]
        has_block = any(is_block(node) for _, node in pairs)
        is_flow = not has_block and not ("properties" in value and "type" in value)
        if not is_flow and len(value.get("properties", ())) > 1:
            fields: Any = next(node for key, node in pairs if key.value == "properties")
            fields.flow_style = False
        return yaml.MappingNode("tag:yaml.org,2002:map", pairs, flow_style=is_flow)
    if isinstance(value, list | tuple):
        items = [build_yaml_node(each) for each in value]
        is_flow = keyword not in ("allOf", "anyOf")
        return yaml.SequenceNode("tag:yaml.org,2002:seq", items, flow_style=is_flow)
    style = "|" if "\n" in str(value) else None
    return yaml.representer.SafeRepresenter(default_style=style).represent_data(value)


def is_block(node: yaml.Node) -> bool:
    """Return whether a YAML node takes several lines."""
    return not node.flow_style if isinstance(node, yaml.CollectionNode) else "\n" in node.value


def render_yaml(schemas: dict[str, Schema]) -> str:
    """Return the schemas as the indented entries of `components.schemas`."""
    text = yaml.serialize(build_yaml_node(schemas), width=sys.maxsize)
    return textwrap.indent(text, "    ")


def render_typescript(schemas: dict[str, Schema]) -> str:
    """Return the TypeScript types. An enum in a response is a string, because a newer node may send other values."""
    interfaces = CATALOG["typescript"]
    names = {each["schema"]: name for name, each in interfaces.items()}

    def render(schema: Schema, omitted: Collection[str] = ()) -> str:
        if name := read_reference(schema):
            return names.get(name) or render(schemas[name])
        if members := schema.get("oneOf") or schema.get("anyOf"):
            return " | ".join(map(render, members))
        return " | ".join(render_as(kind, schema, omitted) for kind in list_types(schema))

    def render_as(kind: str, schema: Schema, omitted: Collection[str]) -> str:
        if kind == "array":
            return f"Array<{render(schema['items'])}>"
        if kind != "object":
            return "number" if kind == "integer" else kind
        if "properties" not in schema:
            return f"Record<string, {render(schema['additionalProperties'])}>"
        lines = [
            f"{name}{'' if name in schema.get('required', ()) else '?'}: {render(field)};\n"
            for name, field in schema["properties"].items()
            if name not in omitted
        ]
        return "{\n" + textwrap.indent("".join(lines), "  ") + "}"

    parts = [
        f"export interface {name} {render(schemas[each['schema']], each.get('omit', ()))}\n"
        for name, each in interfaces.items()
    ]
    outcomes = " | ".join(f'"{each}"' for each in get_args(wire.ReleaseOutcome))
    return "\n".join([*parts, f"export type ReleaseOutcome = {outcomes};\n"])


def replace_generated_part(path: Path, generated: str) -> str:
    """Return the text of a file with new lines between the marks of the generated part."""
    text = path.read_text()
    start = text.index("\n", text.index("BEGIN GENERATED")) + 1
    end = text.rindex("\n", 0, text.index("END GENERATED")) + 1
    return text[:start] + generated + text[end:]


def render_files() -> dict[Path, str]:
    """Return the text that each file with a generated part should have."""
    schemas = SchemaBuilder().build()
    return {
        OPENAPI: replace_generated_part(OPENAPI, render_yaml(schemas)),
        TYPESCRIPT: replace_generated_part(TYPESCRIPT, render_typescript(schemas)),
    }


if __name__ == "__main__":
    for file, content in render_files().items():
        file.write_text(content)
