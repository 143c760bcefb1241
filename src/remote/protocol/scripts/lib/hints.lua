-- Hinted handoff in a fleet. For each member that missed writes, a server has a hash of keys and headers: the hints.
-- Its metadata key has their number, so that an eviction of the hints is noticed, and the write time of the first.
--
-- The field 'all <member>' is set while the member needs a full resync:
--
--   'lost', then the ticket of a resync                  it is unknown which keys the member has missed
--   'generations', then followed by such a ticket        that is unknown only for the generation keys of keys

local function is_generation_of_key(key) return key:find('$KEY_GENERATION_PREFIX', 1, true) end

local function lacks_only_generations(all) return all and all:find('^generations') end

-- The expected number of hints for a member, the state of its full resync if it needs one, and the write time of its first hint.
local function missed(metadata, member)
  local known = redis.call('HMGET', metadata, 'hints ' .. member, 'all ' .. member, 'since ' .. member)
  return tonumber(known[1] or 0), known[2], known[3]
end

-- Whether the server may have evicted its metadata key since it was last in sync.
local function may_have_evicted(metadata)
  if redis.call('HEXISTS', metadata, 'filled') == 1 then return false end
  local stats = redis.pcall('INFO', 'stats')
  return type(stats) == 'string' and stats:find('evicted_keys:[1-9]') ~= nil
end

-- Deletes the hints of generation keys, except that of `kept`. Returns how many hints are left.
-- Writes of any key cause such hints, so they must not put the member's stored values in doubt.
local function drop_generation_hints(hints, kept)
  local fields = redis.call('HGETALL', hints)
  for place = 1, #fields, 2 do
    if fields[place] ~= kept and is_generation_of_key(fields[place]) then redis.call('HDEL', hints, fields[place]) end
  end
  return redis.call('HLEN', hints)
end

-- Records that a member missed a write. With too many hints, the member needs a full resync instead.
local function store_hint(metadata, hints, member, key, header, cleared, writer_ms)
  local count, all, since_ms = missed(metadata, member)
  if not since_ms or count == 0 and not all then
    -- The write time of a sum or a result is dated back.
    local first_ms = math.max(written_ms(header), writer_ms)
    -- See `dependency::written_ms`.
    if is_generation_of_key(key) then first_ms = math.max(first_ms, math.floor(timestamp_us(header) / 1000)) end
    redis.call('HSET', metadata, 'since ' .. member, string.format('%.0f', first_ms))
  end
  -- The hints were evicted, so it is unknown which keys the member missed.
  if redis.call('HLEN', hints) ~= count then all = 'lost' end
  -- The note that earlier hints were lost goes with the metadata key.
  if not since_ms and may_have_evicted(metadata) then all = 'lost' end
  if all ~= 'lost' and not (all == 'generations' and is_generation_of_key(key)) then
    local known = redis.call('HGET', hints, key)
    if not known or is_newer(header, known) or is_cleared(known, cleared) then redis.call('HSET', hints, key, header) end
    count = redis.call('HLEN', hints)
    if count > $HINTS_MAX and (not all or lacks_only_generations(all)) then
      count = drop_generation_hints(hints, key)
      redis.call('HSET', metadata, 'all ' .. member, 'generations')
    end
    if count > $HINTS_MAX then all = 'lost' end
  end
  if all == 'lost' then
    redis.call('DEL', hints)
    redis.call('HSET', metadata, 'all ' .. member, 'lost')
    -- One hint stays, so that an eviction of the metadata key is noticed too.
    redis.call('HSET', hints, key, header)
    count = 1
  end
  redis.call('HSET', metadata, 'hints ' .. member, count)
end

-- The server's time in milliseconds, as text.
local function time_ms()
  local now = redis.call('TIME')
  return now[1] .. string.format('%03d', math.floor(now[2] / 1000))
end

-- Records when a member last got the writes that it had missed. Clients choose the replica that decides conditions by this.
local function caught_up(metadata, member)
  local field, now_ms = 'caught up ' .. member, time_ms()
  -- A mandate may have stored a later time, which must go on refusing older mandates.
  if tonumber(redis.call('HGET', metadata, field) or 0) < tonumber(now_ms) then redis.call('HSET', metadata, field, now_ms) end
end
