-- The fast path of `put.lua`: the usual writes, in the fewest steps and before any other function is defined.
-- A usual write needs no hint, and is later than the clear. It replaces nothing or an earlier record, and has no fence. Its only
-- condition on a version is that of a fleet's compare-and-swap.

-- Stores the record `ARGV[before + n]` under `KEYS[n]`, from the first without an answer up to the first that is not usual.
-- In a fleet, the keys follow the metadata key, and all records have `fleet_condition`.
-- Returns `time_us`: the server's time, false if the server refused to tell it, or nil if it was not asked.
local function put_usual(answers, count, before, by_clock, cleared, options_step, fleet_condition, time_us)
  -- Locals are faster than globals.
  local struct, redis, arguments = struct, redis, ARGV
  local cleared_us, cleared_ms = -1, -1
  if cleared ~= '' then
    local _, high, low, _, _, _, _, ms_high, ms_low = split_header(cleared)
    cleared_us, cleared_ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
  end

  for place = #answers + 1, count do
    local key, record, only = KEYS[fleet_condition and place + 1 or place], arguments[before + place], 'NX'
    local at = before + count + 1 + options_step * (place - 1)
    local keep_ms, condition = arguments[at], fleet_condition or arguments[at + 1]
    if fleet_condition and (keep_ms == '0' or keep_ms == '-') then break end

    local needs_record, holder, swapped = condition == 'existing', nil, nil
    if needs_record then condition = 'current' end
    if condition ~= '' and condition ~= 'current' and condition ~= 'absent' and condition ~= 'copy' then
      holder = condition:match('^holder (.*)')
      swapped = not holder and fleet_condition and condition:match('^held same (.*)')
      if not holder and not swapped then break end
      needs_record = true
    end

    if by_clock and time_us == nil then
      local now = redis.pcall('TIME')
      time_us = microseconds(now)
    end
    local _, high, low, _, _, _, _, ms_high, ms_low = split_header(record)
    local us, ms = high * 2^31 + low / 2, ms_high * 2^32 + ms_low
    if us < cleared_us + 1 and us >= late_from_us() or ms <= cleared_ms or time_us and us > time_us + $AHEAD_MAX_US then break end

    local held = read_header(key)
    if held ~= '' then
      if #held < $HEADER_BYTES then break end
      local mark, held_high, held_low, held_lifetime, _, _, _, held_ms_high, held_ms_low = split_header(held)
      local held_ms = held_ms_high * 2^32 + held_ms_low
      if mark ~= $MARK_NUMBER or held_ms > ms then break end
      if condition == 'absent' and held_low % 2 == 0 then break end
      if holder then
        local writer_ms = tonumber(arguments[5])
        if digest_bytes(held) ~= holder or is_over(held, writer_ms) then break end
      end
      if swapped then
        local seen_high, seen_low = stamp_words(swapped)
        if seen_high ~= held_high or seen_low ~= held_low then break end
        -- A version number may be that of a placeholder.
        if held_high < $CLOCK_HIGH or has_tags(held) or is_tombstone(record) or is_dropped(held) then break end
        -- See `Header::swapping`.
        local kept_ms = math.max(held_ms, ms - $AHEAD_MAX_US / 1000)
        local written = written_bytes_of(kept_ms)
        record = with_written_bytes(record, written)
        -- See `Header::keeping_add_mark`.
        if may_be_added(held) and lacks_add_mark(record) then record = with_add_mark(record) end
      end
      -- With 'current', replacing a caller's version is not usual.
      if condition == 'current' and (held_high < $CLOCK_HIGH or is_callers_lifetime(held_lifetime)) then break end
      if held_high > high or held_high == high and held_low >= low then break end
      held, only = held_ms <= cleared_ms and '' or held, 'XX'
    end

    if needs_record and held == '' then break end
    if keep_ms ~= '0' and keep_ms ~= '-' or held ~= '' then
      if keep_ms == '0' then keep_ms = '$BRIEF_TOMBSTONE_MS' elseif keep_ms == '-' then keep_ms = '1' end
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
