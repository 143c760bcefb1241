-- The start of the put script: see `put.lua`. It handles the usual writes to a deployment in the fewest steps, before any function is
-- defined. Those are later than the clear, and replace nothing or, without a condition, an earlier record.

local members, by_clock = tonumber(ARGV[1]), ARGV[3] ~= ''
local keys_before, arguments_before = 1 + members, members > 0 and 4 + members or 4
local count = #KEYS - keys_before
local options, answers, time_us = arguments_before + count + 1, {}, nil

local usual = members < 0 and #ARGV == options + 1 and ARGV[options + 1]
-- With 'current', a user's version number is not usual: see CLOCK_HIGH.
local least_high = usual == 'current' and 465662 or 0
if usual == '' or usual == 'current' or usual == 'absent' then
  -- The mark, the timestamp with the kind, and the write time.
  local TIMES, parse, call, keys, arguments = '>I2I4I4xxxxxxxxxxxxxxI2I4', struct.unpack, redis.pcall, KEYS, ARGV
  local keep_ms, done_count, cleared_us, cleared_ms, latest_us = ARGV[options], 0, -1, -1, math.huge
  if ARGV[4] ~= '' then
    local _, high, low, ms_high, ms_low = parse(TIMES, ARGV[4])
    cleared_us, cleared_ms = high * 2147483648 + low / 2, ms_high * 4294967296 + ms_low
  end
  if by_clock then
    local now = call('TIME')
    time_us = not now.err and now[1] * 1000000 + now[2]
    latest_us = time_us and time_us + 5000000 or latest_us
  end
  -- One MGET is cheaper than a GETRANGE for each key, as long as the values are short. The clock's timestamps rise, so a key that
  -- occurs twice ends with its newest record.
  local is_short = count > 1 and by_clock and usual == '' and #arguments[5] + #arguments[4 + count] < 2048
  local all_held = is_short and call('MGET', unpack(keys))
  for place = 1, count do
    local key, record, held, only = keys[place], arguments[4 + place], nil, 'NX'
    local _, high, low, ms_high, ms_low = parse(TIMES, record)
    local us, ms = high * 2147483648 + low / 2, ms_high * 4294967296 + ms_low
    if us < cleared_us + 1 or ms <= cleared_ms or us > latest_us then break end
    if all_held and not all_held.err then held = all_held[place] or '' else held = call('GETRANGE', key, '0', '30') end
    if held ~= '' then
      if #held < 31 or usual == 'absent' then break end
      local mark, held_high, held_low, held_ms_high, held_ms_low = parse(TIMES, held)
      local held_ms = held_ms_high * 4294967296 + held_ms_low
      if mark ~= 0xDCC1 or held_ms > ms or held_high < least_high then break end
      if held_high > high or held_high == high and held_low >= low then break end
      held, only = held_ms <= cleared_ms and '' or all_held and held:sub(1, 31) or held, 'XX'
    end
    local done
    if keep_ms == '' then done = call('SET', key, record, only) else done = call('SET', key, record, only, 'PX', keep_ms) end
    if not done or done.err then break end
    answers[place], done_count = held, place
  end
  if done_count == count then return answers end
end

