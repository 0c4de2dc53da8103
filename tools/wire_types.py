"""Generator of the schemas in openapi.yaml and of the types in wire.ts, which `make generate` runs.

Each field comes from its msgspec type: bounds from the annotation (see `wire.document`), and the description from the docstring
below the field. `wire_schemas.yaml` gives the types their published names.

In a request, a field with a default may be absent or null. In a response, a field is required unless the encoder can omit the
field. No schema has a `default`, because type generators make a property with a default required.

OpenAPI Generator's clients for Go and Java, which `make generated-clients` runs, decide between equivalent forms of a schema:

* Every number has a `format`. Without one, it gets 32 bits.
* A response allows unknown fields and values, which a newer node may send. `x-extensible-enum` lists the known values.
* Rules between fields stand under `then`, which validators apply and generators skip. Elsewhere they become union types.
* A union of scalars is an `anyOf`, because a list of types loses its `format`.
* A map in a union compiles only as a class, so it has a name and a placeholder field.

A new detail of a refusal reaches the TypeScript client as a field of `error.problem`, unless wire_schemas.yaml omits it.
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
COMMAND: Final = "make generate"
REFERENCE_PREFIX: Final = "#/components/schemas/"
NULL: Final = {"type": "null"}
KNOWN_VALUES: Final = "x-extensible-enum"
PLACEHOLDER: Final = " unused"
FORMATS: Final = {"integer": "int64", "number": "double"}
BOUNDS: Final = {"integer": ("minimum", "maximum"), "string": ("minLength", "maxLength", "pattern")}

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
        for name, members in CATALOG["unions"].items():
            messages[name] = merge_objects(members, messages)
        return dict(sorted(self._aliases.items())) | messages

    @property
    def _is_response(self) -> bool:
        return self._group == "responses"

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
        schema = describe(struct) | {"type": "object", "additionalProperties": self._is_response}
        if required:
            schema["required"] = required
        schema["properties"] = properties
        return hide_rules(schema | rules)

    def _convert_response_field(
        self, struct: Any, field: msgspec.structs.FieldInfo
    ) -> tuple[bool, Schema]:
        """Return whether a response always has a field, and the schema of the field."""
        marks = getattr(inspect_type(field.type), "extra", None) or {}
        is_unset = field.default is msgspec.UNSET
        is_omitted = not field.required and (is_unset or struct.__struct_config__.omit_defaults)
        is_never_null = "set_by_nodes" in marks or (is_omitted and field.default is None)
        is_required = "set_by_nodes" in marks or not is_omitted
        return is_required, self._convert(inspect_type(field.type), keep_null=not is_never_null)

    def _convert(self, kind: types.Type, *, keep_null: bool = True) -> Schema:
        match kind:
            case types.Metadata():
                schema = self._convert(kind.type, keep_null=keep_null)
                for keyword, value in (kind.extra_json_schema or {}).items():
                    find_member(schema, keyword)[keyword] = add_formats(resolve_constant(value))
                return self._name_alias(self._open_values(schema))
            case types.UnionType():
                return self._convert_union(kind, keep_null=keep_null)
            case types.StructType():
                name = self._names.get(kind.cls)
                return refer_to(name) if name else self._convert_struct(kind.cls, {})
            case types.CollectionType():
                return {"type": "array", "items": self._convert(kind.item_type)}
            case types.DictType():
                return {"type": "object", "additionalProperties": self._convert(kind.value_type)}
        return self._open_values(convert_scalar(kind))

    def _open_values(self, schema: Schema) -> Schema:
        """In a response, list the values of an enum or a constant without forbidding others."""
        if self._is_response and schema.keys() & {"enum", "const"}:
            schema[KNOWN_VALUES] = schema.pop("enum", None) or [schema.pop("const")]
        return schema

    def _name_alias(self, schema: Schema) -> Schema:
        """Publish a schema that has a title, and return a reference. A response cannot share the closed enum of a request."""
        name = schema.pop("title", None)
        if not name or (KNOWN_VALUES in schema and "enum" in self._aliases.get(name, ())):
            return schema
        if "oneOf" in schema:  # the generator finds no type for a nullable alias of an alias
            target = self._aliases[read_reference(schema.pop("oneOf")[0])]
            schema = self._allow_null(target) | schema
        self._aliases.setdefault(name, schema | self._describe_alias(name))
        return refer_to(name)

    def _convert_union(self, union: types.UnionType, *, keep_null: bool) -> Schema:
        members = [self._convert(each) for each in union.types if each != types.NoneType()]
        schema = members[0] if len(members) == 1 else {"anyOf": list(map(self._name_map, members))}
        if len(members) > 1 and "additionalProperties" in members[-1]:
            # The names must sort as Token, TokenByKey, TokenOrMap. Go tries the members in
            # alphabetical order, and Gson drops the entries of a map that sorts after its union.
            schema["title"] = f"{read_reference(members[0])}OrMap"
        return self._allow_null(schema) if keep_null and union.includes_none else schema

    def _name_map(self, schema: Schema) -> Schema:
        """Publish a map under the name of its values, and return a reference. Return any other schema unchanged."""
        values = schema.get("additionalProperties")
        if not isinstance(values, dict):
            return schema
        name = f"{read_reference(values.get('oneOf', [values])[0])}ByKey"
        if "oneOf" in values:  # here, Go would need a further module for a `oneOf`
            values["anyOf"] = values.pop("oneOf")
        field = values | {"description": "A placeholder, which code generators need."}
        description = {"description": "A map with one entry for each key."}
        self._aliases[name] = description | schema | {"properties": {PLACEHOLDER: field}}
        return refer_to(name)

    def _allow_null(self, schema: Schema) -> Schema:
        name = read_reference(schema)
        target = self._aliases.get(name, schema)
        if "null" in list_types(target) or NULL in target.get("oneOf", target.get("anyOf", ())):
            return schema
        # In a response, keep the `$ref` to a type that has its own description.
        is_described = "description" in target and self._is_response
        if name in CATALOG["optional"] and not is_described:
            bounds = {key: value for key, value in target.items() if key != "description"}
            self._aliases[f"Optional{name}"] = self._allow_null(bounds)
            return refer_to(f"Optional{name}")
        if name or "const" in schema:
            return {"oneOf": [schema, NULL]}
        if "anyOf" in schema:
            return schema | {"anyOf": [*schema["anyOf"], NULL]}
        values = {key: [*schema[key], None] for key in ("enum", KNOWN_VALUES) if key in schema}
        return schema | {"type": [*list_types(schema), "null"]} | values


def add_formats(value: Any) -> Any:
    """Return a part of a schema in which every number has a `format`."""
    if not isinstance(value, dict):
        return value
    schema = {key: add_formats(each) for key, each in value.items()}
    for kind in FORMATS.keys() & list_types(schema):
        schema["format"] = FORMATS[kind]
    return schema


def find_member(schema: Schema, keyword: str) -> Schema:
    """Return the member of a union that `keyword` bounds, or else the schema itself."""
    members = schema.get("anyOf", ())
    return next((each for each in members if keyword in BOUNDS.get(each.get("type"), ())), schema)


def hide_rules(schema: Schema) -> Schema:
    """Move the rules of an object that would change its generated type under `then`."""
    rules = {keyword: schema.pop(keyword) for keyword in ("allOf", "anyOf") if keyword in schema}
    for name, field in schema["properties"].items():
        # Java would get a `Set`, but order matters: an attempt's record belongs to its first key.
        if field.pop("uniqueItems", False):
            rules.setdefault("properties", {})[name] = {"uniqueItems": True}
            rules["additionalProperties"] = True  # Redocly assumes the opposite
    return schema | {"if": {"type": "object"}, "then": rules} if rules else schema


def merge_objects(names: list[str], schemas: dict[str, Schema]) -> Schema:
    """Return a union of responses as one object. Given a union type, Jackson decodes every member as the first."""
    fields = {key: field for name in names for key, field in schemas[name]["properties"].items()}
    schema = {"description": f"A `{'` or a `'.join(names)}`.", "type": "object"}
    members = {"anyOf": list(map(refer_to, names))}
    return hide_rules(schema | {"additionalProperties": True, "properties": fields} | members)


def convert_scalar(kind: types.Type) -> Schema:
    """Return the schema of a number, a string or a boolean."""
    match kind:
        case types.IntType() | types.FloatType():
            name = "integer" if isinstance(kind, types.IntType) else "number"
            schema = {"type": name, "format": FORMATS[name], "minimum": kind.ge, "maximum": kind.le}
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
        if isinstance(schema["additionalProperties"], dict):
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
