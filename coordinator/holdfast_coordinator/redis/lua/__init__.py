"""The Lua 5.1 sandbox in which Redis scripts run.

runtime.py    the Python side: compiling, running, and converting values
sandbox.lua   the environment of a script, the `redis` library, and the limits on time and memory
library.lua   the standard library, with limits for the functions that could run long in C
cjson.lua     `cjson.encode` and `cjson.decode`
"""
