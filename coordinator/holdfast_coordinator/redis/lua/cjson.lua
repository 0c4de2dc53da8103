-- cjson.encode and cjson.decode with the default settings of Redis.
--
-- They are written in Lua so that the script's limits apply, and so that objects are encoded in Lua's own table order.

local byte, char, find, format, gsub, match, sub =
  string.byte, string.char, string.find, string.format, string.gsub, string.match, string.sub

local DEPTH_MAX = 1000
local NULL = newproxy()

local UNESCAPED = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do
  ESCAPED[char(code)] = format("\\u%04x", code)
end
for letter, character in pairs(UNESCAPED) do
  ESCAPED[character] = "\\" .. letter
end

local function encode_string(text)
  return '"' .. gsub(text, '[%z\1-\31\127"\\/]', function(character)
    return ESCAPED[character]
  end) .. '"'
end

local function encode_number(number)
  if number ~= number or math.abs(number) == math.huge then
    error("Cannot serialise number: must not be NaN or Inf", 0)
  end
  return format("%.14g", number)
end

-- Return the length of a table whose keys are all positive integers, or 0.
local function array_length(value)
  local highest, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then
      return 0
    end
    highest, count = math.max(highest, key), count + 1
  end
  if highest > 10 and highest > 2 * count then
    error("Cannot serialise table: excessively sparse array", 0)
  end
  return highest
end

local function encode(value, depth)
  local kind = type(value)
  if value == nil or value == NULL then
    return "null"
  elseif kind == "boolean" then
    return tostring(value)
  elseif kind == "number" then
    return encode_number(value)
  elseif kind == "string" then
    return encode_string(value)
  elseif kind ~= "table" then
    error("Cannot serialise " .. kind .. ": type not supported", 0)
  elseif depth > DEPTH_MAX then
    error("Cannot serialise, excessive nesting (" .. depth .. ")", 0)
  end
  local parts = {}
  for index = 1, array_length(value) do
    parts[index] = encode(rawget(value, index), depth + 1)
  end
  if #parts > 0 then
    return "[" .. table.concat(parts, ",") .. "]"
  end
  for key, member in next, value do
    if type(key) ~= "string" and type(key) ~= "number" then
      error("Cannot serialise " .. type(key) .. ": table key must be a number or string", 0)
    end
    local name = type(key) == "number" and encode_number(key) or key
    parts[#parts + 1] = encode_string(name) .. ":" .. encode(member, depth + 1)
  end
  return "{" .. table.concat(parts, ",") .. "}"
end

local function fail(expected, position)
  error("Expected " .. expected .. " but found invalid token at character " .. position, 0)
end

local function to_utf8(code)
  local tail, limit, lead = "", 0x80, 0
  while code >= limit do
    tail = char(0x80 + code % 0x40) .. tail
    code = math.floor(code / 0x40)
    limit = limit == 0x80 and 0x20 or limit / 2
    lead = 0x100 - 2 * limit
  end
  return char(lead + code) .. tail
end

-- Decode the escape sequence at `position`; return its text and the position after it.
local function decode_escape(text, position)
  local simple = UNESCAPED[sub(text, position + 1, position + 1)]
  if simple then
    return simple, position + 2
  end
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", position) or fail("value", position), 16)
  if code < 0xD800 or code > 0xDFFF then
    return to_utf8(code), position + 6
  end
  local low = code < 0xDC00 and match(text, "^\\u([dD][c-fC-F]%x%x)", position + 6) or fail("value", position)
  return to_utf8(0x10000 + (code - 0xD800) * 0x400 + tonumber(low, 16) - 0xDC00), position + 12
end

local function decode_string(text, position)
  local parts = {}
  position = position + 1
  while true do
    local stop = find(text, '[%z"\\]', position)
    if not stop or byte(text, stop) == 0 then
      fail("value", position)
    end
    parts[#parts + 1] = sub(text, position, stop - 1)
    if sub(text, stop, stop) == '"' then
      return table.concat(parts), stop + 1
    end
    parts[#parts + 1], position = decode_escape(text, stop)
  end
end

-- Return the next character that is not white space, and its position.
local function peek(text, position)
  position = match(text, "^[ \t\r\n]*()", position)
  return sub(text, position, position), position
end

local LITERALS = { ["true"] = true, ["false"] = false, null = NULL }
local CLOSING = { ["{"] = "}", ["["] = "]" }

local function decode(text, position, depth)
  local first
  first, position = peek(text, position)
  if first == '"' then
    return decode_string(text, position)
  elseif not CLOSING[first] then
    local word = match(text, "^[%w.+-]*", position)
    local value = LITERALS[word]
    if value == nil then -- like cjson, accept what strtod does: hexadecimal numbers, inf and nan
      value = first ~= "." and tonumber(word) or fail("value", position)
    end
    return value, position + #word
  elseif depth > DEPTH_MAX then
    error("Found too many nested data structures (" .. depth .. ") at character " .. position, 0)
  end
  local result, count = {}, 0
  local mark, after = peek(text, position + 1)
  while mark ~= CLOSING[first] do
    if count > 0 and mark ~= "," then
      fail("comma or end", after)
    end
    count, position = count + 1, count > 0 and after + 1 or after
    local key = count
    if first == "{" then
      mark, position = peek(text, position)
      key, position = decode_string(text, mark == '"' and position or fail("object key string", position))
      mark, position = peek(text, position)
      position = mark == ":" and position + 1 or fail("colon", position)
    end
    result[key], position = decode(text, position, depth + 1)
    mark, after = peek(text, position)
  end
  return result, after + 1
end

local cjson = { null = NULL }

function cjson.encode(...)
  if select("#", ...) ~= 1 then
    error("bad argument #1 to 'encode' (expected 1 argument)", 2)
  end
  return encode(..., 1)
end

function cjson.decode(...)
  local text = type((...)) == "number" and tostring(...) or ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then
    error("bad argument #1 to 'decode' (expected 1 string)", 2)
  end
  if byte(text, 1) == 0 or byte(text, 2) == 0 then
    error("JSON parser does not support UTF-16 or UTF-32", 0)
  end
  local value, position = decode(text, 1, 1)
  local rest, after = peek(text, position)
  if rest ~= "" and rest ~= "\0" then
    fail("the end", after)
  end
  return value
end

return cjson
