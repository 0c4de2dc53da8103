"""Describes the public interface that the manual shows, and finds the changes that break a program written against it.

A *surface* has five parts: Python, the command line, the HTTP API, the settings of cluster.yml, and the commands of the Redis port.
Each part maps an item (a function, a command, a body) to its members (arguments, options, fields), and each member to a `Need`.

The *record* is the surface of the latest release. `version_record.py release` writes it, and `tests/client/test_surface.py` checks
this tree against it.
"""

from __future__ import annotations

import ast
import enum
import importlib.resources
import inspect
import json
import pkgutil
import re
import textwrap
from typing import TYPE_CHECKING, Any, Final, Literal

import click
import msgspec
import yaml
from manual_names import exists, find_names, find_opaque_classes

import holdfast

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

type Need = Literal["there", "optional", "required", "always"]
"""Callers must pass a `required` member, may pass an `optional` one, and always receive an `always` one. Others are `there`."""
type Part = dict[str, dict[str, Need]]
type Surface = dict[str, Part]

RECORD: Final = "tests/fixtures/surface/latest-release.json"
ENTERED: Final = ("__aenter__", "__enter__", "__aiter__", "__iter__", "__call__")
OBJECT_DEPTH_MAX: Final = 5
"""The limit on nested objects. It is needed because the schema of an explanation is recursive."""


def read_documented_surface(manual: str) -> Surface:
    """Return the surface of the installed version, with the Python names that the text `manual` shows."""
    names = find_names(manual)
    opaque = find_opaque_classes(manual)
    methods = {method for name in names - opaque for method in _list_methods(name)}
    surface = read_surface(names | methods)
    python = surface["python"]
    for name in opaque:
        del python[f"{name}()"]
        python[name] = {
            member: need
            for member, need in python[name].items()
            if member in ENTERED or f"{name}.{member}" in names
        }
    return surface


def read_surface(names: Iterable[str]) -> Surface:
    """Return the surface of the installed version. Its Python part describes the dotted `names`, which must exist."""
    return {
        "python": dict(_python(names)),
        "command": dict(_commands()),
        "http": _merged(_http()),
        "settings": dict(_settings()),
        "redis": _redis_commands(),
    }


def find_breaks(record: Path) -> list[str]:
    """Return a message for each item of the file `record` that the installed version lacks, or no longer accepts."""
    recorded = json.loads(record.read_text())
    names = {item.removesuffix("()") for item in recorded["python"]}
    return compare(recorded, read_surface(filter(exists, names)))


def compare(old: Surface, new: Surface) -> list[str]:
    """Return a message for each change in `new` that breaks a program written against `old`."""
    found = []
    for part, things in old.items():
        for thing, pieces in things.items():
            now = new[part].get(thing)
            if now is None:
                found.append(f"{part}: {thing}: gone")
                continue
            for piece, need in pieces.items():
                if piece.startswith("*") and piece.count("*") in {each.count("*") for each in now}:
                    continue  # no caller can use the name of `*args` or `**kwargs`
                if piece not in now:
                    found.append(f"{part}: {thing}: {piece}: gone")
                elif need == "optional" and now[piece] == "required":
                    found.append(f"{part}: {thing}: {piece}: was optional, and is required")
                elif need == "always" and now[piece] != "always":
                    found.append(f"{part}: {thing}: {piece}: may be missing from a response")
            found += [
                f"{part}: {thing}: {piece}: is new, and required"
                for piece, need in now.items()
                if need == "required" and piece not in pieces
            ]
    return found


# -- Python


def _python(names: Iterable[str]) -> Iterator[tuple[str, dict[str, Need]]]:
    for name in names:
        value = pkgutil.resolve_name(name)
        if inspect.isclass(value):
            yield name, _members(value)
            if not issubclass(value, enum.Enum):
                yield f"{name}()", _arguments(value)
        elif callable(value):
            yield f"{name}()", _arguments(value)
        else:
            yield name, {}


def _is_public(value: type) -> bool:
    return value.__module__ == "builtins" or value.__name__ in dir(holdfast)


def _own(value: type) -> list[type]:
    return [each for each in value.__mro__ if each.__module__.startswith("holdfast")]


def _members(value: type) -> dict[str, Need]:
    """Return the attributes and methods of a class, and its base classes, on which `except` and `isinstance` depend."""
    known = [*_own(value)[1:], *(each for each in value.__mro__ if each.__module__ == "builtins")]
    members: dict[str, Need] = {
        f"is a {each.__name__}": "there"
        for each in known
        if _is_public(each) and each is not object
    }
    for each in _own(value):
        for name in (
            *vars(each),
            *getattr(each, "__annotations__", {}),
            *_assigned_attributes(each),
        ):
            if not name.startswith("_") or name in ENTERED:
                members[name] = "there"
    return members


def _assigned_attributes(value: type) -> list[str]:
    """Return the attributes that the constructor of a class assigns, such as the `holders` of `NotAcquired`."""
    try:
        source = inspect.getsource(vars(value)["__init__"])
    except KeyError, OSError, TypeError:  # the constructor is inherited or generated
        return []
    return [
        node.attr
        for node in ast.walk(ast.parse(textwrap.dedent(source)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    ]


def _list_methods(name: str) -> list[str]:
    """Return the dotted names of the public methods of `name`, which has none unless it is a class."""
    value = pkgutil.resolve_name(name)
    if not inspect.isclass(value):
        return []
    members = {member for each in _own(value) for member in vars(each)}
    return [
        f"{name}.{member}"
        for member in members
        if not member.startswith("_") and callable(getattr(value, member))
    ]


def _arguments(call: Any) -> dict[str, Need]:
    """Return the parameters of a function by name, and also by position if callers can pass them positionally."""
    arguments: dict[str, Need] = {}
    try:
        signature = inspect.signature(call)
    except ValueError:  # some built-in functions have no signature
        return arguments
    for number, each in enumerate(signature.parameters.values()):
        need: Need = "optional" if each.default is not each.empty else "required"
        if each.name == "self":
            continue
        if each.kind in (each.VAR_KEYWORD, each.VAR_POSITIONAL):
            arguments[str(each).partition(":")[0]] = "optional"
            continue
        if each.kind is not each.POSITIONAL_ONLY:
            arguments[each.name] = need
        if each.kind is not each.KEYWORD_ONLY:
            arguments[f"argument {number}"] = need
    return arguments


# -- the command line


def _commands() -> Iterator[tuple[str, dict[str, Need]]]:
    from holdfast.cli.app import command

    yield from _command(command, "holdfast")


def _command(command: click.Command, path: str) -> Iterator[tuple[str, dict[str, Need]]]:
    """Describe the arguments and options of a command, with the choices and environment variables of the options."""
    found: dict[str, Need] = {}
    for each in command.params:
        if isinstance(each, click.Option) and each.hidden:
            continue
        need: Need = "required" if each.required else "optional"
        words = [*each.opts, *each.secondary_opts] if isinstance(each, click.Option) else []
        for word in words or [f"<{each.name}>"]:
            found[word] = need
            if isinstance(each.type, click.Choice):
                found |= {f"{word}={choice}": "optional" for choice in each.type.choices}
        variables = [each.envvar] if isinstance(each.envvar, str) else each.envvar or []
        found |= {f"${variable}": "optional" for variable in variables}
    yield path, found
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from _command(below, f"{path} {name}")


# -- HTTP


def _merged(found: Iterator[tuple[str, dict[str, Need]]]) -> Part:
    """Merge the fields of bodies that are described more than once, such as error responses."""
    part: Part = {}
    for thing, pieces in found:
        part.setdefault(thing, {}).update(pieces)
    return part


def _http() -> Iterator[tuple[str, dict[str, Need]]]:
    """Yield the surface of the HTTP API from openapi.yaml. Other tests check that the server matches that file."""
    files = importlib.resources.files("holdfast_coordinator.http")
    specification = yaml.load((files / "openapi.yaml").read_text(), yaml.CSafeLoader)

    def resolved(schema: dict[str, Any]) -> dict[str, Any]:
        while "$ref" in schema:
            found = specification
            for step in schema["$ref"].lstrip("#/").split("/"):
                found = found[step]
            schema = found
        return schema

    def objects(
        content: dict[str, Any], path: str, given: Need, else_: Need, depth: int = 0
    ) -> Iterator[tuple[str, dict[str, Need]]]:
        """Yield each object in a request or response body, with its fields."""
        schema = resolved(content)
        if depth > OBJECT_DEPTH_MAX:
            return
        parts = [resolved(each) for each in schema.get("allOf", [])]
        fields: dict[str, Need] = {}
        for part in (schema, *parts):
            for name, below in part.get("properties", {}).items():
                if name == " unused":  # the placeholder in a map, see wire_types.py
                    continue
                fields[name] = given if name in part.get("required", []) else else_
                yield from objects(below, f"{path}.{name}", given, else_, depth + 1)
            if "items" in part:
                yield from objects(part["items"], f"{path}[]", given, else_, depth + 1)
            for choice in (*part.get("oneOf", []), *part.get("anyOf", [])):
                yield from objects(choice, path, else_, else_, depth + 1)
        if fields:
            yield path, fields

    for path, calls in specification["paths"].items():
        for method, call in calls.items():
            if method == "parameters":
                continue
            name = f"{method.upper()} {path}"
            parameters = [
                resolved(each) for each in calls.get("parameters", []) + call.get("parameters", [])
            ]
            yield (
                name,
                {
                    each["name"]: "required" if each.get("required") else "optional"
                    for each in parameters
                },
            )
            for content in resolved(call.get("requestBody", {})).get("content", {}).values():
                yield from objects(
                    content.get("schema", {}), f"{name} request", "required", "optional"
                )
            for status, answer in call["responses"].items():
                for content in resolved(answer).get("content", {}).values():
                    where = f"{name} {status}" if status < "4" else "a refusal"
                    yield from objects(content.get("schema", {}), where, "always", "there")


# -- cluster.yml


def _settings() -> Iterator[tuple[str, dict[str, Need]]]:
    from holdfast_coordinator import config

    root = next(
        each
        for each in vars(config).values()
        if inspect.isclass(each)
        and issubclass(each, msgspec.Struct)
        and {"nodes", "secret"} <= {field.encode_name for field in msgspec.structs.fields(each)}
    )
    yield from _section(root, "cluster.yml")


def _section(kind: Any, path: str) -> Iterator[tuple[str, dict[str, Need]]]:
    """Yield every section of cluster.yml that is nested in the type `kind`, with its settings."""
    for part in getattr(kind, "__args__", ()):
        yield from _section(part, path)
    if inspect.isclass(kind) and issubclass(kind, msgspec.Struct):
        fields = msgspec.structs.fields(kind)
        yield (
            path,
            {each.encode_name: "required" if each.required else "optional" for each in fields},
        )
        for each in fields:
            yield from _section(each.type, f"{path} {each.encode_name}")


# -- the Redis port


def _redis_commands() -> Part:
    """Return the commands of the Redis port: those in its tables, and those that its dispatcher handles itself."""
    from holdfast_coordinator.redis import connection, handshake
    from holdfast_coordinator.redis.commands import command_table

    names = {name.decode() for name in (*command_table.COMMANDS, *handshake.HANDSHAKE_COMMANDS)}
    names.update(re.findall(r'b"([A-Z]+)"', inspect.getsource(connection)))
    return {name: {} for name in names}


def format_record(found: Surface) -> str:
    """Format a surface as JSON with one line for each item, so that diffs are readable."""
    parts = []
    for part, things in found.items():
        lines = [
            f"  {json.dumps(name)}: {json.dumps(things[name], sort_keys=True)}"
            for name in sorted(things)
        ]
        parts.append(f" {json.dumps(part)}: {{\n" + ",\n".join(lines) + "\n }")
    return "{\n" + ",\n".join(parts) + "\n}\n"
