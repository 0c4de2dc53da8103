"""The Lua form of the pause after a loss (`stores/pauses.py`), and of putting holds back (`stores/reclaiming.py`).

    what a script finds                                    what follows
    the stored run of the server is another one            a pause: Redis has restarted, or another server has taken over
    no stored run, on a server that has just started       a short wait, until `FIRST_GRANT_SECONDS` after that start
    no stored run, but the client has just seen another    a wait of that length from now
    the store lacks a live hold, or the token of one       a pause

An empty server looks like a first start. The short wait lets a live holder renew, and so prove the loss. On an older empty server,
as after FLUSHALL, nothing but a live hold starts a pause. A user whose scripts may not call INFO has only the last line.

The run is named by `run_id`. `master_replid` would also change when a first replica attaches.
"""

from __future__ import annotations

from typing import Final

FIRST_GRANT_SECONDS: Final = 5
"""The uptime from which an empty server grants locks. Redis counts it in whole seconds, so the wait is up to a second shorter."""
LEASES_COMPARED_MAX: Final = 100
"""The number of sessions whose TTLs decide the length of a pause. Those with the latest deadlines include the longest leases."""

FUNCTIONS: Final = """
local function measure_left(ends)
  local left = (tonumber(ends) or 0) - now
  return left > 0 and left <= $PAUSE_MS_MAX and left or nil
end
-- Return the running pause, or nil.
local function read_pause()
  local ends, reason, token, late = unpack(call('HMGET', PAUSE, 'ends', 'reason', 'token', 'late'))
  local left = measure_left(ends)
  return left and {left_ms = left, reason = reason, token = token or '0', late_token = late or '0'}
end
-- Start a pause that is above the token `floor`. `ttl` is the caller's, and `owner` names a client with a missing hold.
local function start_pause(reason, is_late, ttl, floor, owner)
  local length = math.max($PAUSE_MS_MIN, tonumber(ttl) or 0)
  for _, sid in ipairs(call('ZRANGE', P .. 'deadlines', -$LEASES_COMPARED_MAX, -1)) do
    length = math.max(length, tonumber(call('HGET', P .. 's:' .. sid, 'ttl')) or 0)
  end
  local running = read_pause()
  local late_token = running and running.late_token or is_late and call('GET', P .. 'token') or '0'
  local ends = now + math.max(math.min(length, $PAUSE_MS_MAX), running and running.left_ms or 0)
  call('HSET', PAUSE, 'ends', text(ends), 'reason', reason, 'token', (next_fence(floor or 0)),
    'late', late_token, 'owner', owner or '')
end
-- Compare the server with the one that the store remembers, and with the run that the client has `seen`. Return this run's id.
local function check_server(ttl, seen)
  local stored, token = unpack(call('HMGET', PAUSE, 'run', 'token'))
  local info = redis.pcall('INFO', 'server')
  local at = type(info) == 'string' and info:find('run_id:', 1, true)
  local run = at and info:match('^%w+', at + 7)
  if not run or run == stored then return run or '' end
  call('HSET', PAUSE, 'run', run)
  if stored then
    start_pause('Redis was restarted, or another server has taken over', false, ttl)
  elseif not token then
    local started = time[1] - (tonumber(info:match('uptime_in_seconds:(%d+)')) or math.huge)
    local first_grant = (started + $FIRST_GRANT_SECONDS) * 1000
    if first_grant <= now and (seen or '') ~= '' and seen ~= run then first_grant = now + $FIRST_GRANT_SECONDS * 1000 end
    if first_grant > now then call('HSET', PAUSE, 'ends', text(first_grant), 'reason', 'Redis is new, and empty') end
  end
  return run
end
-- Start a pause because the store lacks the hold `token` of `owner`, unless the last pause covers that. See `Pause.covers`.
local function report_missing_hold(token, owner, ttl)
  local ends, last_token, last_owner = unpack(call('HMGET', PAUSE, 'ends', 'token', 'owner'))
  local is_same_owner = owner ~= '' and owner == last_owner and now < ends + $SAME_OWNER_MS
  if last_token and (token <= tonumber(last_token) or measure_left(ends) or is_same_owner) then return end
  start_pause('$MISSING_HOLD_REASON', true, ttl, token, owner)
end
"""

# This follows the first step of an acquire. `newest` is the last token of a session that has a live hold, or else empty.
# Lua creates a function each time that a run reaches it, so an acquire first looks whether it needs any of `FUNCTIONS`.
REFUSE_IN_PAUSE: Final = f"""
local known, info = call('HMGET', PAUSE, 'run', 'ends'), redis.pcall('INFO', 'server')
local is_other_server = type(info) == 'string' and not (known[1] and info:find(known[1], 1, true))
local lacks_token = newest ~= '' and tonumber(newest) > (tonumber(call('GET', P .. 'token')) or 0)
if is_other_server or lacks_token or (known[2] and tonumber(known[2]) > now) then
  {FUNCTIONS}
  check_server()
  if lacks_token then report_missing_hold(tonumber(newest), session[2]) end
  local pause = read_pause()
  if pause then return problem('overloaded', 'paused', {{pause = pause}}) end
end
"""

# The first step of a reclaim looks for evidence of a loss, and restores the session.
_RESTORE_SESSION: Final = """
local sid, ttl, owner, newest, is_evidence = ARGV[1], tonumber(ARGV[2]), ARGV[3], tonumber(ARGV[4]), ARGV[5] == '1'
local holds = cjson.decode(ARGV[6])
check_server(ttl)
local is_alive = left_of(sid) and call('HEXISTS', P .. 's:' .. sid, 'ttl') == 1
local ended = call('GET', P .. 'es:' .. sid)

local forces, has_ended = read_forces('s:' .. sid), {}
for _, force in ipairs(forces) do has_ended[force.token] = true end
local missing = not (is_alive or ended) and newest or 0
for _, hold in ipairs(holds) do
  local token = hold.token
  has_ended[token] = has_ended[token] or find_force('k:' .. hold.keys[1], token) or call('ZSCORE', P .. 'sr:' .. sid, token)
  -- A full list of forces may have dropped this one.
  if is_alive and is_evidence and not has_ended[token] and #forces < $REPORTED_FORCED_TOKENS_MAX then
    missing = math.max(missing, tonumber(token))
  end
end
if missing > 0 then report_missing_hold(missing, owner, ttl) end

local pause = read_pause()
if ended == 'released' or not (is_alive or pause) then return gone(sid) end
if pause then
  if newest > (tonumber(call('GET', P .. 'token')) or 0) then next_fence(newest) end
  if not is_alive then
    call('DEL', P .. 'es:' .. sid)
    call('ZREM', P .. 'es', sid)
    call('HSET', P .. 's:' .. sid, 'ttl', ARGV[2], 'owner', owner, 'settled', '-1')
    call('ZADD', P .. 'deadlines', text(now + ttl), sid)
  end
end
"""

# The second step puts back each hold. A shared one has `fences`, and a `limit`, which is empty for a reader.
_RESTORE_HOLDS: Final = """
local function is_own_group(found, hold, i)
  if not (hold.fences and found.group and found.limit == hold.limit) then return false end
  return hold.limit ~= '' or sharing().fence_of(found.group) == hold.fences[i]
end
local function predates_loss(token) return tonumber(pause.late_token) < token and token < tonumber(pause.token) end
-- Return whether a hold may have its `i`th key again, which shows no later holder then.
local function may_return(hold, i)
  local token = tonumber(hold.token)
  local found, row = holder(hold.keys[i])
  if found and found.group then
    local newest = tonumber(call('ZRANGE', P .. 'r:' .. found.group, -1, -1)[1]) or 0
    local has_room = sharing().can_join(found, hold.limit) or predates_loss(newest)
    return newest <= token or (is_own_group(found, hold, i) and has_room)
  end
  local last = tonumber(row.token) or 0
  if last == token then return row.ended == '' or row.ended == 'expired' end
  -- A later member of a shared hold's group may have ended.
  return last < token or (hold.fences ~= nil and not found and predates_loss(last) and (row.session or ''):sub(1, 1) == '!')
end
local function put_back(hold)
  local share, since = {keys = hold.keys, groups = {}}, text(now - hold.held_ms)
  for i, key in ipairs(hold.keys) do
    local found, row = holder(key)
    if found and is_own_group(found, hold, i) then
      share.groups[i] = found.group
    else
      if found and found.group then end_session(found.group, 'expired') end
      local previous = row.token ~= hold.token and not found and find_previous(key, row) or nil
      call('ZREM', P .. 'ended', key)
      if hold.fences then
        local name = 'r' .. text(call('INCR', P .. 'number'))
        share.groups[i] = sharing().start_group(hold.fences[i], name, key, hold.limit, previous)
        occupy(key, hold.fences[i], previous, share.groups[i], sharing().name_group(hold.limit), '', since)
      else
        occupy(key, hold.token, previous, sid, hold.owner, hold.context, since)
      end
    end
  end
  if hold.fences then
    local member = {session = sid, owner = hold.owner, since = since, context = hold.context}
    sharing().join_groups(hold.token, share, member, now + left_of(sid))
  else
    call('HSET', P .. 'sh:' .. sid, hold.token, cjson.encode(hold.keys))
  end
  local request = request_of(sid, hold.request)
  if request and request.state == 'waiting' then drop_waiter(text(request.number), 'not_held', 'the grant was lost') end
end

local lost = {}
for _, hold in ipairs(holds) do
  if not is_held(sid, hold.token) then
    local may_keep = pause ~= nil and not has_ended[hold.token]
    for i = 1, #hold.keys do may_keep = may_keep and may_return(hold, i) end
    if may_keep then put_back(hold) else lost[#lost + 1] = hold.token end
  end
  if hold.fences then sharing().confirm_groups(sid, hold.token) end
end
return cjson.encode({lost = lost})
"""

RECLAIM: Final = _RESTORE_SESSION + _RESTORE_HOLDS

STATUS: Final = """
if call('EXISTS', PAUSE) == 1 then check_server() end  -- an operator's look creates nothing
return cjson.encode({now = now, pause = read_pause()})
"""
