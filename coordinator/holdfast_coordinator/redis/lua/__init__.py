"""An interpreter for the subset of Lua 5.1 that Redis lock clients use.

    values.py    Lua values, their conversions, and the step budget
    syntax.py    the parser, which compiles a script into Python closures
    library.py   the standard library: `tonumber`, `string.sub`, `math.floor`, ...

Every run has a step budget, with strings charged by length, so no script can stall the node. Patterns, coroutines,
metatables, files and access to Python are left out on purpose; a script that needs them gets an error.

`lupa` (LuaJIT) is not used: its pattern matching cannot be bounded in time, and it exposes Python unless every route is
closed.
"""
