-- Stores any number of records, each only if it is newer, and a hint for each member that misses them.
--
--   KEYS  in a fleet: the metadata key and the hints of each member that misses the records; then the key of each record
--   ARGV  the number of those members, or -1 without a metadata key; the limit on hints; '1' if a clock made the timestamps or '';
--         the latest clear that the client knows or ''; the member ids; the records;
--         then a TTL in milliseconds or '' and a condition, either once or for each record
--
-- A condition is '' for none, 'copy' for a repeat of an earlier write, 'absent', or the start of a header that the stored one must
-- not exceed. With the prefix 'again ', it also holds if the key has this very write, from an earlier try.
-- For a fill it is 'guard ' and the exact header that the key must have. 'current' is for a remove without a timestamp: see
-- `Header::removing`.
-- `put_usual.lua` runs first, and leaves the records that it does not handle to this.
-- Returns for each record: the previous header or ''; 'room', 'ahead' or 'foreign'; 'unmet' and the stored header;
-- or 'cleared' and the marker, if the record or its clock timestamp is from before the latest clear.

local hints_max = tonumber(ARGV[2])

local cleared = members >= 0 and redis.call('HGET', KEYS[1], 'cleared')
if ARGV[4] ~= '' and not is_cleared(ARGV[4], cleared) then
  cleared = ARGV[4]
  -- If there is no room for the marker, there is none for the records either.
  if members >= 0 then redis.pcall('HSET', KEYS[1], 'cleared', cleared) end
end

-- A record's timestamp. Its lowest stored bit marks a remove. Exact up to 2^53 microseconds: the year 2255.
local function timestamp_us(header)
  local high, low = struct.unpack('>I4I4', header, 3)
  return high * 2147483648 + math.floor(low / 2)
end

-- The server's time. Where scripts may not call TIME, the clock timestamp of a record stands in.
local function now_us(header)
  if time_us == nil then
    local now = redis.pcall('TIME')
    time_us = not now.err and now[1] * 1000000 + now[2]
  end
  return time_us or timestamp_us(header)
end

-- Whether a timestamp is further ahead than a correct clock can be: AHEAD_MAX_MS.
local function is_ahead(header)
  return timestamp_us(header) > now_us(header) + 5000000
end

local function note(place, key, header)
  local metadata, hints, member = KEYS[1], KEYS[1 + place], ARGV[4 + place]
  local count, all = missed(metadata, member)
  -- The hints were evicted, so it is unknown which keys the member missed.
  if redis.call('HLEN', hints) ~= count then all = 'lost' end
  if all ~= 'lost' then
    local known = redis.call('HGET', hints, key)
    if not known or above(header, known) or is_cleared(known, cleared) then redis.call('HSET', hints, key, header) end
    count = redis.call('HLEN', hints)
    if count > hints_max then all = 'lost' end
  end
  if all == 'lost' then
    redis.call('DEL', hints)
    redis.call('HSET', metadata, 'all ' .. member, 'lost')
    count = 0
  end
  redis.call('HSET', metadata, 'hints ' .. member, count)
end

local function put(key, record, keep_ms, condition)
  local held, new = header_of(key), record:sub(1, HEADER)
  if held == false then return 'foreign' end
  if by_clock and is_ahead(new) then return 'ahead' end
  if cleared then
    -- Timestamps from 2001 on are a clock's.
    local is_late = condition ~= 'copy' and not above(new, cleared) and timestamp_us(new) >= 978307200000000
    -- A clear from a wrong clock must not block writers.
    if is_late and not is_ahead(cleared) or is_cleared(new, cleared) then return 'cleared' .. cleared end
    if held and is_cleared(held, cleared) then held = nil end
  end
  if condition == 'current' then
    condition = ''
    -- A placeholder has timestamp 0 and expired at 1.
    local is_record = held and (timestamp_us(held) > 0 or expires_ms(held) ~= 1)
    if is_record and (struct.unpack('>I4', held, 3) < CLOCK_HIGH or above(held, new)) then
      local last = held:byte(10)
      new = held:sub(1, 9) .. string.char(last - last % 2 + 1) .. new:sub(11)
      record = new
    end
  end
  if condition:byte(1) == 103 then
    -- 103 is the 'g' of 'guard '.
    if held ~= condition:sub(7) then return 'unmet' .. (held or '') end
  elseif condition ~= '' and condition ~= 'copy' then
    local is_met = not held
    if condition:sub(1, 6) == 'again ' then
      condition = condition:sub(7)
      is_met = is_met or held:sub(1, 24) == new:sub(1, 24)
    end
    if not is_met and condition == 'absent' then
      is_met = is_over(held, now_us(new) / 1000)
    elseif not is_met then
      is_met = not above(held, condition)
    end
    if not is_met then return 'unmet' .. (held or '') end
  end
  local is_newer = not held or above(new, held)
  if not is_newer and not above(held, new) then
    -- A repeat of the same put takes the later write time. A repeat of a remove must change the header, to cancel fills.
    is_newer = written_ms(new) > written_ms(held)
    if new:byte(10) % 2 == 1 then
      is_newer = condition ~= 'copy'
      local ms = math.max(written_ms(new), written_ms(held) + 1)
      new = new:sub(1, 24) .. struct.pack('>I2I4', math.floor(ms / 4294967296), ms % 4294967296) .. new:sub(HEADER)
      record = new
    end
  end
  if is_newer then
    -- Without a metadata key, the writer may not know of a clear that the replaced value has survived. With its own write time,
    -- the key would be a miss until the writer has repeated the write. A repeated remove can be dated after the next clear.
    local is_value = held and held:byte(10) % 2 == 0
    if members < 0 and by_clock and condition == '' and is_value and written_ms(held) > written_ms(new) then
      record = new:sub(1, 24) .. held:sub(25, 30) .. record:sub(HEADER)
    end
    local done
    if keep_ms == '' then
      done = redis.pcall('SET', key, record)
    else
      done = redis.pcall('SET', key, record, 'PX', keep_ms)
    end
    if done.err then
      if not done.err:find('OOM ', 1, true) then return redis.error_reply(done.err) end
      -- A miss is better than a stale value. A tombstone stays.
      if is_value then redis.call('DEL', key) end
      return 'room'
    end
  end
  for place = 1, members do note(place, key, is_newer and new or held) end
  return held or ''
end

local step = #ARGV == options + 1 and 0 or 2
for place = 1, count do
  if not answers[place] then
    local at = options + step * (place - 1)
    answers[place] = put(KEYS[keys_before + place], ARGV[arguments_before + place], ARGV[at], ARGV[at + 1])
  end
end
return answers
