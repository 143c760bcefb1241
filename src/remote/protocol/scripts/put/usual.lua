-- The fast path of `put.lua`: the usual writes to a deployment, in the fewest steps and before any other function is defined.
-- A usual write is later than the clear, and replaces nothing or, without a condition, an earlier record.

-- Stores the record `ARGV[before + n]` under `KEYS[n]`, up to the first that is not usual, and appends the result to `answers`.
-- Returns the server's time, false if the server refused to tell it, or nil if it was not asked.
local function put_usual(answers, count, before, by_clock, cleared, options_step)
  -- Locals are faster than globals.
  local struct, call, keys, arguments = struct, redis.pcall, KEYS, ARGV
  local cleared_us, cleared_ms, time_us = -1, -1, nil
  if cleared ~= '' then
    local _, high, low, _, ms_high, ms_low = split_header(cleared)
    cleared_us, cleared_ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
  end
  -- One MSET or MSETEX is cheaper than a SET for each key. The check causes no denial, and fails for an unknown command.
  local batch, missing, seen
  if count > 2 and options_step == 0 and arguments[#arguments - 1] ~= '0' then
    local has_ttl = arguments[#arguments - 1] ~= ''
    batch, missing, seen = has_ttl and { 'MSETEX', '1', keys[1], '' } or { 'MSET', keys[1], '' }, {}, {}
    local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(batch))
    batch = is_known and is_allowed and { batch[1], has_ttl and '' or nil }
  end
  for place = 1, count do
    local key, record, only = keys[place], arguments[before + place], 'NX'
    local at = before + count + 1 + options_step * (place - 1)
    local keep_ms, condition = arguments[at], arguments[at + 1]
    if condition ~= '' and condition ~= 'current' and condition ~= 'absent' and condition ~= 'copy' then break end
    if by_clock and time_us == nil then
      local now = call('TIME')
      time_us = microseconds(now)
    end
    local _, high, low, _, ms_high, ms_low = split_header(record)
    local us, ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
    if us < cleared_us + 1 or ms <= cleared_ms or time_us and us > time_us + $AHEAD_MAX_US then break end
    -- Not MGET, which would copy large values into Lua.
    local held = read_header(key)
    if held ~= '' then
      if #held < $HEADER_BYTES or condition == 'absent' then break end
      local mark, held_high, held_low, _, held_ms_high, held_ms_low = split_header(held)
      local held_ms = held_ms_high * 2^32 + held_ms_low
      if mark ~= $MARK_NUMBER or held_ms > ms then break end
      -- With 'current', replacing a user's version number is not usual.
      if condition == 'current' and held_high < $CLOCK_HIGH then break end
      if held_high > high or held_high == high and held_low >= low then break end
      held, only = held_ms <= cleared_ms and '' or held, 'XX'
    end
    if batch then
      if seen[key] then break end
      local last = #batch
      batch[last + 1], batch[last + 2], seen[key] = key, record, true
      if only == 'NX' then missing[#missing + 1] = key end
    elseif keep_ms ~= '0' or held ~= '' then
      if keep_ms == '0' then keep_ms = '$REPLACING_TOMBSTONE_MS' end
      local done
      if keep_ms == '' then done = call('SET', key, record, only) else done = call('SET', key, record, only, 'PX', keep_ms) end
      if not done or done.err then break end
    end
    answers[place] = held
  end
  if batch and answers[1] then
    if batch[1] == 'MSETEX' then
      local last = #batch
      batch[2], batch[last + 1], batch[last + 2] = #answers, 'PX', arguments[#arguments - 1]
    end
    -- A key without a header may hold another program's empty string.
    local done = (not missing[1] or call('EXISTS', unpack(missing)) == 0) and call(unpack(batch))
    if not done or type(done) == 'table' and done.err then
      for place = 1, count do answers[place] = nil end
    end
  end
  return time_us
end
