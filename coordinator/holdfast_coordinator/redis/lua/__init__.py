"""The Lua 5.1 sandbox in which Redis scripts run.

runtime.py    the Python side: compiling, running, and converting values
sandbox.lua   the environment of a script, the `redis` library, and the limits on time and memory
library.lua   the standard library, with limits for the functions that could run long in C
cjson.lua     `cjson.encode`, `cjson.decode` and `cjson.null`

The `redis` library has `call`, `pcall`, `status_reply`, `error_reply`, `sha1hex`, `log` and `replicate_commands`.

Other libraries, such as `cmsgpack` and `bit`, are refused, and so are a few functions, such as `table.foreach`. A script sees
neither files nor the state of earlier scripts. Unlike in Redis, `table.unpack` exists, `math.random` has another sequence, and a
number with 17 digits may be passed on with an equivalent 16.
"""
