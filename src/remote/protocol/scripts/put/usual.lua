-- The fast path of `put.lua`: the usual writes to a deployment, in the fewest steps and before any other function is defined.
-- A usual write is later than the clear, and replaces nothing or, without a condition, an earlier record.

-- Stores the record `ARGV[before + n]` under `KEYS[n]`, up to the first that is not usual, and appends the result to `answers`.
-- Returns the server's time, false if the server refused to tell it, or nil if it was not asked.
local function put_usual(answers, before, by_clock, cleared, keep_ms, condition)
  if condition ~= '' and condition ~= 'current' and condition ~= 'absent' then return nil end
  -- Locals are faster than globals.
  local struct, call, keys, arguments, count = struct, redis.pcall, KEYS, ARGV, #KEYS
  -- With 'current', replacing a user's version number is not usual.
  local least_high = condition == 'current' and $CLOCK_HIGH or 0
  local cleared_us, cleared_ms, time_us = -1, -1, nil
  if cleared ~= '' then
    local _, high, low, _, ms_high, ms_low = split_header(cleared)
    cleared_us, cleared_ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
  end
  if by_clock then
    local now = call('TIME')
    time_us = microseconds(now)
  end
  -- One MGET is cheaper than a GETRANGE for each key, as long as the values are short. The clock's timestamps rise, so a key that
  -- occurs twice ends with its newest record.
  local is_bulk = count > 1 and by_clock and condition == ''
  local all_held = is_bulk and #arguments[before + 1] + #arguments[before + count] < 2 * $SHORT_RECORD_BYTES
    and call('MGET', unpack(keys))
  if all_held and all_held.err then all_held = false end
  for place = 1, count do
    local key, record, only = keys[place], arguments[before + place], 'NX'
    local _, high, low, _, ms_high, ms_low = split_header(record)
    local us, ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
    if us < cleared_us + 1 or ms <= cleared_ms or time_us and us > time_us + $AHEAD_MAX_US then break end
    local held = all_held and (all_held[place] or '') or read_header(key)
    if held ~= '' then
      if #held < $HEADER_BYTES or condition == 'absent' then break end
      local mark, held_high, held_low, _, held_ms_high, held_ms_low = split_header(held)
      local held_ms = held_ms_high * 2^32 + held_ms_low
      if mark ~= $MARK_NUMBER or held_ms > ms or held_high < least_high then break end
      if held_high > high or held_high == high and held_low >= low then break end
      held, only = held_ms <= cleared_ms and '' or all_held and header_in(held) or held, 'XX'
    end
    local done
    if keep_ms == '' then done = call('SET', key, record, only) else done = call('SET', key, record, only, 'PX', keep_ms) end
    if not done or done.err then break end
    answers[place] = held
  end
  return time_us
end
