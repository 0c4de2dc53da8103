-- Runs one Redis script at a time in an environment of its own, within limits on time and memory.
--
-- Isolation: a script reaches libraries only through empty proxy tables that are made for its run. Whatever it manages to write
-- is gone afterwards. The Python callbacks are upvalues, which a script cannot read without the debug library.
--
-- Limits: a script runs in a coroutine with an instruction hook. After `refuse`, the hook raises at every instruction, so the
-- script cannot catch the refusal.

local library_source, cjson_source, call_host, seconds_max, heap_bytes_max, value_bytes_max = ...

local HOOK_INTERVAL = 10
local CLOCK_INTERVAL = 200 -- steps between readings of the clock, which is a system call
local STEPS_ALWAYS_ALLOWED = 3000 -- a lock script never fails because the process was busy
local LARGE_HEAP_KIB = 256 -- above it one instruction can take milliseconds, so each is checked
local REPLY_DEPTH_MAX = 32
local REPLY_ITEMS_MAX = 20000
local VALUE, STATUS, ERROR, REFUSED = 0, 1, 2, 3 -- as in runtime.py

local clock, sethook, gcinfo, select, type = os.clock, debug.sethook, gcinfo, select, type

local thread, refusal, steps, next_clock_step, deadline, heap_base, hook_interval
local proxied -- the library behind each proxy of this run
local hook

local function refuse(reason)
  refusal = refusal or reason
  sethook(thread, hook, "", 1)
  error(refusal, 0)
end

local function check_heap()
  if (gcinfo() - heap_base) * 1024 > heap_bytes_max then
    collectgarbage()
    if (gcinfo() - heap_base) * 1024 > heap_bytes_max then
      refuse("the script needs too much memory")
    end
  end
  hook_interval = 2
  sethook(thread, hook, "", hook_interval)
end

local function charge(count)
  steps = steps + count
  if gcinfo() - heap_base > LARGE_HEAP_KIB then
    check_heap()
  elseif steps < next_clock_step then
    return
  end
  next_clock_step = steps + CLOCK_INTERVAL
  if clock() > deadline then
    refuse("the scripts of this request run longer than " .. seconds_max * 1000 .. " ms")
  end
end

function hook()
  if refusal then
    error(refusal, 0)
  end
  charge(hook_interval)
  return sethook(thread, hook, "", hook_interval) -- the hook's own instructions must not count
end

local globals, libraries = assert(loadstring(library_source, "=library"))(refuse, charge, value_bytes_max)
libraries.cjson = assert(loadstring(cjson_source, "=cjson"))()

-- The redis library --------------------------------------------------------------------------------------------------------

local function ask_host(...)
  charge(20 * select("#", ...)) -- also leaves room on the heap: a memory error must not unwind through Python
  local kind, value = call_host(...)
  if kind == REFUSED then
    refuse(value)
  end
  return kind == STATUS and { ok = value } or kind == ERROR and { err = value } or value, kind
end

local function run_command(...)
  local arguments, size = { ... }, 0
  for index = 1, select("#", ...) do
    local kind = type(arguments[index])
    if kind == "string" then
      size = size + #arguments[index]
    elseif kind ~= "number" then
      return { err = "ERR Lua redis lib command arguments must be strings or integers" }, ERROR
    end
  end
  if size > value_bytes_max then
    refuse("the script passes more than " .. value_bytes_max .. " bytes to one call")
  end
  return ask_host("call", ...)
end

local redis = { LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
libraries.redis = redis

function redis.pcall(...)
  return (run_command(...))
end

function redis.call(...)
  local reply, kind = run_command(...)
  if kind == ERROR then
    error(reply)
  end
  return reply
end

local function is_one_string(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
  return is_one_string(...) and { ok = ... } or { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(...)
  local text = is_one_string(...) and string.gsub(..., "^%-", "") or "ERR wrong number or type of arguments"
  return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    error({ err = "ERR wrong number of arguments" })
  end
  local kind = type((...))
  return (ask_host("sha1", (kind == "string" or kind == "number") and tostring(...) or ""))
end

function redis.log(level, ...)
  level = tonumber(level)
  if select("#", ...) == 0 or not (level and level > -1 and level < 4) then
    error({ err = "ERR redis.log() requires a log level and a message" })
  end
  local parts = {}
  for _, part in ipairs({ ... }) do
    parts[#parts + 1] = (type(part) == "string" or type(part) == "number") and string.sub(part, 1, 256) or nil
  end
  ask_host("log", level, table.concat(parts, " ", 1, math.min(#parts, 16)))
end

function redis.replicate_commands()
  return true
end

-- The environment ----------------------------------------------------------------------------------------------------------

-- What Redis offers and the sandbox does not. Reading one refuses the script, where nil would silently take another branch.
local UNSUPPORTED = {}
for name in string.gmatch([[bit cmsgpack collectgarbage coroutine gcinfo load loadstring os struct cjson._NAME cjson._VERSION
  cjson.decode_array_with_array_mt cjson.decode_invalid_numbers cjson.decode_max_depth cjson.encode_invalid_numbers
  cjson.encode_keep_buffer cjson.encode_max_depth cjson.encode_number_precision cjson.encode_sparse_array cjson.new
  math.randomseed redis.REDIS_VERSION redis.REDIS_VERSION_NUM redis.REPL_ALL redis.REPL_AOF redis.REPL_NONE redis.REPL_REPLICA
  redis.REPL_SLAVE redis.acl_check_cmd redis.breakpoint redis.debug redis.set_repl redis.setresp string.dump string.gfind
  table.foreach table.foreachi table.setn]], "%S+") do
  UNSUPPORTED[name] = true
end

local function refuse_if_unsupported(name)
  if UNSUPPORTED[name] then
    refuse("this port does not support `" .. name .. "` in scripts")
  end
end

local function reject_write()
  error("Attempt to modify a readonly table", 2)
end

local proxy_metatables = {}
for name, library in pairs(libraries) do
  setmetatable(library, {
    __index = function(_, member)
      refuse_if_unsupported(type(member) == "string" and name .. "." .. member)
    end,
  })
  proxy_metatables[name] = { __index = library, __newindex = reject_write, __metatable = false }
end
getmetatable("").__index = libraries.string

-- These functions bypass metatables, so they would see a proxy as the empty table that it is.
for name, inspect in pairs({ getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs, rawget = rawget, rawset = rawset }) do
  globals[name] = function(...)
    if proxied[...] or (name == "getmetatable" and type((...)) == "string") then
      refuse("this port does not support `" .. name .. "` on a library or on _G")
    end
    return inspect(...)
  end
end

local function finish_protected_call(is_ok, ...)
  if not is_ok and ... == "not enough memory" then
    refuse("the script needs too much memory")
  end
  return is_ok, ...
end

local function unwrap_error(is_ok, ...)
  local text = not is_ok and type((...)) == "table" and (...).err
  if type(text) == "string" then
    return false, text
  end
  return is_ok, ...
end

function globals.pcall(...)
  return unwrap_error(finish_protected_call(pcall(...)))
end

-- The real xpcall would run the handler inside the hook, where no further hook can stop it.
function globals.xpcall(body, handler)
  local function handle(is_ok, ...)
    if is_ok then
      return true, ...
    end
    return false, (select(2, finish_protected_call(pcall(handler, (...)))))
  end
  return handle(finish_protected_call(pcall(body)))
end

local function create_environment(keys, arguments)
  local environment = {}
  local own = { KEYS = keys, ARGV = arguments, _G = environment }
  proxied = { [environment] = true }
  return setmetatable(environment, {
    __newindex = reject_write,
    __metatable = false,
    __index = function(_, name)
      local value = own[name] or globals[name]
      if value then
        return value
      elseif not libraries[name] then
        refuse_if_unsupported(name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
      end
      value = setmetatable({}, proxy_metatables[name])
      own[name], proxied[value] = value, true
      return value
    end,
  })
end

-- Running ------------------------------------------------------------------------------------------------------------------

local reply_items, reply_bytes

-- Return a copy of a script's result that has no metatables or functions, so that Python can read it without running Lua.
local function copy_reply(value, depth)
  local kind = type(value)
  reply_items, reply_bytes = reply_items + 1, reply_bytes + (kind == "string" and #value or 0)
  if depth > REPLY_DEPTH_MAX or reply_items > REPLY_ITEMS_MAX or reply_bytes > value_bytes_max then
    refuse("the script's reply is too large or nested too deeply")
  elseif kind == "number" and not (math.abs(value) < 2 ^ 63) then
    refuse("the script returns a number outside the 64-bit integer range")
  elseif kind ~= "table" then
    return (kind == "string" or kind == "number" or kind == "boolean") and value
  end
  for _, name in ipairs({ "err", "ok" }) do
    if type(rawget(value, name)) == "string" then
      return { [name] = copy_reply(rawget(value, name), depth) }
    end
  end
  for _, name in ipairs({ "double", "big_number", "verbatim_string", "map", "set" }) do
    if rawget(value, name) ~= nil then
      refuse("this port does not support `" .. name .. "` replies from scripts")
    end
  end
  local copy = {}
  for index, item in ipairs(value) do
    copy[index] = copy_reply(item, depth + 1)
  end
  return copy
end

local function run_in_thread(script)
  local is_ok, result = finish_protected_call(pcall(script))
  if not is_ok then
    local text = type(result) ~= "table" and "ERR " .. tostring(result) or rawget(result, "err")
    result = { err = type(text) == "string" and text or "ERR unknown error" }
  end
  reply_items, reply_bytes = 0, 0
  return copy_reply(result, 0)
end

-- Return the refusal or false, the reply, and the steps and seconds that the request has used so far.
local function run(bytecode, steps_used, seconds_used, key_count, ...)
  local keys, arguments = { ... }, { select(key_count + 1, ...) }
  for index = #keys, key_count + 1, -1 do
    keys[index] = nil
  end
  local script = setfenv(assert(loadstring(bytecode)), create_environment(keys, arguments))
  local started = clock()
  refusal, steps, deadline = nil, steps_used + #bytecode / 10, started + seconds_max - seconds_used
  next_clock_step, heap_base, hook_interval = STEPS_ALWAYS_ALLOWED, gcinfo(), HOOK_INTERVAL
  thread = coroutine.create(run_in_thread)
  sethook(thread, hook, "", HOOK_INTERVAL)
  local is_ok, reply = coroutine.resume(thread, script)
  sethook(thread)
  thread, proxied = nil, nil
  return refusal or (not is_ok and "the script needs too much memory"), is_ok and reply, steps, seconds_used + clock() - started
end

-- Return the bytecode of a script, or false and the syntax error.
local function compile(source)
  local script, reason = loadstring(source, "@user_script")
  return script ~= nil and string.dump(script), reason or false
end

return compile, run
