-- The fast path of `put.lua`: the usual writes to a deployment, in the fewest steps and before any other function is defined.
-- A usual write is later than the clear, and replaces nothing or, without a condition, an earlier record.

-- Stores the record `ARGV[before + n]` under `KEYS[n]`, from the first without an answer up to the first that is not usual.
-- Returns the server's time, false if the server refused to tell it, or nil if it was not asked.
local function put_usual(answers, count, before, by_clock, cleared, options_step)
  -- Locals are faster than globals.
  local struct, redis, arguments = struct, redis, ARGV
  local cleared_us, cleared_ms, time_us = -1, -1, nil
  if cleared ~= '' then
    local _, high, low, _, _, _, _, ms_high, ms_low = split_header(cleared)
    cleared_us, cleared_ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
  end

  for place = #answers + 1, count do
    local key, record, only = KEYS[place], arguments[before + place], 'NX'
    local at = before + count + 1 + options_step * (place - 1)
    local keep_ms, condition = arguments[at], arguments[at + 1]
    if condition ~= '' and condition ~= 'current' and condition ~= 'absent' and condition ~= 'copy' then break end

    if by_clock and time_us == nil then
      local now = redis.pcall('TIME')
      time_us = microseconds(now)
    end
    local _, high, low, _, _, _, _, ms_high, ms_low = split_header(record)
    local us, ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
    if us < cleared_us + 1 or ms <= cleared_ms or time_us and us > time_us + $AHEAD_MAX_US then break end

    local held = read_header(key)
    if held ~= '' then
      if #held < $HEADER_BYTES or condition == 'absent' then break end
      local mark, held_high, held_low, _, _, _, _, held_ms_high, held_ms_low = split_header(held)
      local held_ms = held_ms_high * 2^32 + held_ms_low
      if mark ~= $MARK_NUMBER or held_ms > ms then break end
      -- With 'current', replacing a user's version number is not usual.
      if condition == 'current' and held_high < $CLOCK_HIGH then break end
      if held_high > high or held_high == high and held_low >= low then break end
      held, only = held_ms <= cleared_ms and '' or held, 'XX'
    end

    if keep_ms ~= '0' or held ~= '' then
      if keep_ms == '0' then keep_ms = '$BRIEF_TOMBSTONE_MS' end
      local done
      if keep_ms == '' then
        done = redis.pcall('SET', key, record, only)
      else
        done = redis.pcall('SET', key, record, only, 'PX', keep_ms)
      end
      if not done or done.err then break end
    end
    answers[place] = held
  end
  return time_us
end
