-- The parts of Lua's standard library that scripts may use.
--
-- The instruction hook cannot interrupt a C function. So each one whose work can exceed the size of its arguments is wrapped:
-- it estimates the work first, and refuses the script if that is too much.

local refuse, charge, bytes_max = ...

local find, sub, match = string.find, string.sub, string.match

local PATTERN_BYTES_MAX = 512 -- matching recurses in C for each item of a pattern
local PATTERN_COST_MAX = 1e7 -- character comparisons in the worst case: about 10 ms
local ITEMS_MAX = 20000 -- elements that one call joins or shifts
local FORMAT_ARGUMENTS_MAX = 256

local function copy(library, names)
  local result = {}
  for name in names:gmatch("%S+") do
    result[name] = library[name]
  end
  return result
end

local function length(text)
  return type(text) == "string" and #text or 32 -- a number is converted to a short string
end

-- Return the position of the last character of the single-character class that starts at `position`.
local function find_class_end(pattern, position)
  local first = sub(pattern, position, position)
  if first == "%" then
    return position + 1
  elseif first ~= "[" then
    return position
  end
  position = position + (sub(pattern, position + 1, position + 1) == "^" and 2 or 1)
  repeat -- the first member may be "]"
    position = position + (sub(pattern, position, position) == "%" and 2 or 1)
  until position > #pattern or sub(pattern, position, position) == "]"
  return position
end

-- Return whether `rest` must start with a literal character that `class` excludes, so that `class*` has one way to match.
local function is_delimited(class, rest)
  local literal, quantifier = match(rest, "^[()]*%%(%p)(.?)")
  if not literal then
    literal, quantifier = match(rest, "^[()]*([^%%%[%.%$()])(.?)")
  end
  if not literal or find(quantifier, "[*?-]") then
    return find(rest, "^%)*%$$") ~= nil
  end
  local is_valid, found = pcall(find, literal, "^" .. class .. "+")
  return is_valid and not found
end

-- Return an upper bound for the character comparisons of matching `pattern` against `size` bytes.
local function estimate_pattern_cost(pattern, size, can_anchor)
  local is_anchored = can_anchor and sub(pattern, 1, 1) == "^"
  local choices, scans, cost = is_anchored and 0 or 1, 0, #pattern + 1
  local position = is_anchored and 2 or 1
  while position <= #pattern do
    local head = sub(pattern, position, position + 1)
    if find(head, "^[()]") then
      position = position + 1
    elseif head == "%b" or find(head, "^%%%d") then
      scans, position = 1, position + (head == "%b" and 4 or 2)
    elseif head == "%f" then
      position = find_class_end(pattern, position + 2) + 1
    else
      local last = find_class_end(pattern, position)
      local quantifier = match(pattern, "^[*+?-]?", last + 1)
      local rest = sub(pattern, last + #quantifier + 1)
      if quantifier == "?" then
        cost = cost * 2
      elseif quantifier ~= "" and not find(rest, "^%)*$") then -- a final repetition never backtracks
        if is_delimited(sub(pattern, position, last), rest) then
          scans = 1
        else
          choices = choices + 1
        end
      end
      position = last + #quantifier + 1
    end
  end
  local linear = #pattern * size
  for degree = 1, choices + scans do
    cost = cost * (size + degree) / degree
  end
  return cost + linear
end

local function check_cost(cost)
  if cost > PATTERN_COST_MAX then
    refuse("a string search in the script could take too long; simplify the pattern or shorten the string")
  end
  charge(cost / 100)
end

local function check_pattern(text, pattern, can_anchor)
  if length(pattern) > PATTERN_BYTES_MAX then
    refuse("a pattern in the script is longer than " .. PATTERN_BYTES_MAX .. " bytes")
  end
  -- Lua 5.1 ends a pattern at its first zero byte.
  pattern = type(pattern) == "string" and match(pattern, "^%Z*") or "0.0"
  check_cost(estimate_pattern_cost(pattern, length(text), can_anchor))
end

local function check_span(first, last)
  first, last = tonumber(first) or 1, tonumber(last) or 1
  if not (math.abs(first) < 2 ^ 30 and math.abs(last) < 2 ^ 30 and last - first <= ITEMS_MAX) then
    refuse("the script passes a range of more than " .. ITEMS_MAX .. " table elements to one function")
  end
end

local function size_of(list)
  return type(list) == "table" and #list or 0
end

local strings = copy(string, "byte char len lower reverse sub upper")

function strings.find(text, pattern, start, is_plain)
  if is_plain then
    check_cost(length(text) * (1 + length(pattern) / 16))
  else
    check_pattern(text, pattern, true)
  end
  return find(text, pattern, start, is_plain)
end

function strings.match(text, pattern, start)
  check_pattern(text, pattern, true)
  return match(text, pattern, start)
end

function strings.gmatch(text, pattern)
  check_pattern(text, pattern, false)
  local next_match = string.gmatch(text, pattern)
  return function()
    charge(length(text))
    return next_match()
  end
end

function strings.gsub(text, pattern, replacement, count)
  check_pattern(text, pattern, true)
  check_cost(length(text) * length(replacement))
  if type(replacement) == "function" then
    local replace = replacement
    replacement = function(...) -- a C function would run without the hook
      return (replace(...))
    end
  end
  return string.gsub(text, pattern, replacement, count)
end

function strings.rep(text, count)
  local number = tonumber(count) or 0
  if not (math.abs(number) < 2 ^ 31 and number * math.max(1, #tostring(text)) <= bytes_max) then
    refuse("the script builds a string of more than " .. bytes_max .. " bytes")
  end
  text = string.rep(text, count)
  charge(1) -- notices a large heap at once
  return text
end

function strings.format(...)
  if select("#", ...) > FORMAT_ARGUMENTS_MAX then
    refuse("string.format is limited to " .. FORMAT_ARGUMENTS_MAX .. " arguments")
  end
  charge(select("#", ...) * 10)
  return string.format(...)
end

local tables = copy(table, "getn maxn remove")

function tables.unpack(list, first, last)
  check_span(first, last or size_of(list))
  return unpack(list, first, last)
end

function tables.concat(list, separator, first, last)
  check_span(first, last or size_of(list))
  charge(size_of(list))
  return table.concat(list, separator, first, last)
end

function tables.insert(list, ...)
  if select("#", ...) > 1 then
    check_span(..., size_of(list))
  end
  return table.insert(list, ...)
end

function tables.sort(list, is_before)
  table.sort(list, function(one, other) -- a Lua function, so that the hook runs
    if is_before == nil then
      return one < other
    end
    return (is_before(one, other))
  end)
end

local globals = copy(_G, "_VERSION assert error rawequal select setmetatable tonumber tostring type")
globals.unpack = tables.unpack

-- math.randomseed is left out: the generator belongs to the process, so a seed would reach later scripts.
local maths = copy(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min mod
  modf pi pow rad random sin sinh sqrt tan tanh]])

return globals, { string = strings, table = tables, math = maths }
