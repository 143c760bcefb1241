-- Puts if newer: any number of records, each by itself, and a hint for each server that misses them, in one step.
--
--   KEYS  the ledger, the hints of each seat that misses them, then the key of each record
--   ARGV  how many seats, hints at most, '1' if a clock gave the timestamps or '', the last clear that the
--         sender knows or '', the seats,
--         then for each record: the record, milliseconds to keep it or '', a condition
--
-- A condition is '' for none, 'copy' for what was written before, 'absent', or the beginning of a header: the key is to have
-- nothing that is above. After 'again ' it also holds if the key has the same write: that was sent before, and may have arrived.
-- Answers for each record: what the key had: a header, or '' for nothing; 'room', 'ahead', 'foreign'; 'unmet' and what it had;
-- or 'cleared' and the header of the last clear, if the record was written before that, or decided before by a clock.

local seats, hints_max, by_clock = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3] ~= ''

-- What was written before it is nothing.
local cleared = redis.call('HGET', KEYS[1], 'cleared')
if ARGV[4] ~= '' and not is_cleared(ARGV[4], cleared) then
  cleared = ARGV[4]
  -- Where there is no room for it, there is none for the records either.
  redis.pcall('HSET', KEYS[1], 'cleared', cleared)
end

-- Microseconds, from 2001 on: a clock gave it.
local function timestamp_us(header)
  local high, low = struct.unpack('>I4I4', header, 3)
  return high * 2147483648 + math.floor(low / 2)
end

-- Whether a timestamp is further ahead of this server's time than that of a right clock can be: AHEAD_MAX_MS.
local latest
local function is_ahead(header)
  if not latest then
    local now = redis.call('TIME')
    latest = now[1] * 1000000 + now[2] + 5000000
  end
  return timestamp_us(header) > latest
end

local function note(place, key, header)
  local ledger, hints, seat = KEYS[1], KEYS[1 + place], ARGV[4 + place]
  local count, all = missed(ledger, seat)
  -- Some were evicted: nobody knows any more which.
  if redis.call('HLEN', hints) ~= count then all = 'lost' end
  if all ~= 'lost' then
    local known = redis.call('HGET', hints, key)
    if not known or above(header, known) or is_cleared(known, cleared) then redis.call('HSET', hints, key, header) end
    count = redis.call('HLEN', hints)
    if count > hints_max then all = 'lost' end
  end
  if all == 'lost' then
    redis.call('DEL', hints)
    redis.call('HSET', ledger, 'all ' .. seat, 'lost')
    count = 0
  end
  redis.call('HSET', ledger, 'hints ' .. seat, count)
end

-- Whether there is nothing to read under a header: it is a tombstone's, or its value has ended. The end is in the lower 43 of
-- 64 bits, all of them set for never.
local function is_over(held)
  if held:byte(10) % 2 == 1 then return true end
  local high, low = struct.unpack('>I4I4', held, 11)
  local ends_ms, now = high % 2048 * 4294967296 + low, redis.call('TIME')
  return ends_ms ~= 8796093022207 and ends_ms <= now[1] * 1000 + now[2] / 1000
end

local function put(key, record, keep_ms, condition)
  local held, new = header_of(key), record:sub(1, HEADER)
  if held == false then return 'foreign' end
  -- The lowest bit says whether it is a remove. Halves of it are exact up to 2^53 microseconds: the year 2255.
  if by_clock and is_ahead(new) then return 'ahead' end
  if cleared then
    local is_late = condition ~= 'copy' and not above(new, cleared) and timestamp_us(new) >= 978307200000000
    -- A clear by a wrong clock silences nobody.
    if is_late and not is_ahead(cleared) or is_cleared(new, cleared) then return 'cleared' .. cleared end
    if held and is_cleared(held, cleared) then held = nil end
  end
  if condition ~= '' and condition ~= 'copy' then
    local is_met = not held
    if condition:sub(1, 6) == 'again ' then
      condition = condition:sub(7)
      is_met = is_met or held:sub(1, 24) == new:sub(1, 24)
    end
    if not is_met and condition == 'absent' then
      is_met = is_over(held)
    elseif not is_met then
      is_met = not above(held, condition)
    end
    if not is_met then return 'unmet' .. (held or '') end
  end
  -- The same write once more counts as written when it was last.
  local is_newer = not held or above(new, held) or not above(held, new) and written_ms(new) > written_ms(held)
  if is_newer then
    local done
    if keep_ms == '' then
      done = redis.pcall('SET', key, record)
    else
      done = redis.pcall('SET', key, record, 'PX', keep_ms)
    end
    if done.err then
      if done.err:sub(1, 3) ~= 'OOM' then return redis.error_reply(done.err) end
      -- No answer is better than an old one. A tombstone is none, and stays.
      if held and held:byte(10) % 2 == 0 then redis.call('DEL', key) end
      return 'room'
    end
  end
  for place = 1, seats do note(place, key, is_newer and new or held) end
  return held or ''
end

local answers = {}
for place = 1, #KEYS - 1 - seats do
  local from = 4 + seats + 3 * (place - 1)
  answers[place] = put(KEYS[1 + seats + place], ARGV[from + 1], ARGV[from + 2], ARGV[from + 3])
end
return answers
