-- The fencing token of a fleet: see `Mandate`. Its text is the number of the membership record, the deadline or 0, 1 if the source
-- has missed no write or 0, and then the id and the time of the source and of each junior. A zero byte ends each field, which
-- is much cheaper to parse than a pattern. A mandate without juniors has two empty fields in their place.

-- The mandate before a condition of `put.lua`, or nil, and that condition.
local function split_mandate(text)
  if text:sub(1, 6) ~= 'under ' then return nil, text end
  local end_at = text:find(';', 7, true)
  return text:sub(7, end_at - 1), text:sub(end_at + 1)
end

-- Whether the server knows better than the client. If not, it stores the times of the juniors.
-- Also returns the server's clear record, and its time if there is a deadline. That saves the caller two commands.
local function is_outdated(metadata, mandate)
  local ring, deadline_us, is_complete, source, since_ms, junior, junior_ms, next_at = struct.unpack('sssssss', mandate)
  local known = redis.call(
    'HMGET', metadata, 'ring', 'caught up ' .. source, 'hints ' .. source, 'all ' .. source, 'caught up ' .. junior, 'cleared')

  local cleared, time_us = known[6], nil
  if deadline_us ~= '0' then
    local now = redis.call('TIME')
    time_us = now[1] * 1000000 + now[2]
    if time_us > tonumber(deadline_us) then return true, cleared end
  end
  -- The number follows the format, which has one digit.
  if ring ~= '0' and known[1] and known[1]:match('^%d+', #'dcc-fleet 1 ' + 1) ~= ring then return true, cleared end
  if known[2] and known[2] ~= since_ms and tonumber(known[2]) > tonumber(since_ms) then return true, cleared end
  if is_complete == '1' and (known[3] and known[3] ~= '0' or known[4]) then return true, cleared end

  local stored_ms = known[5]
  while junior ~= '' do
    -- In a metadata key that was evicted, such a field would hide the loss of hints.
    if stored_ms ~= junior_ms and tonumber(stored_ms or 0) < tonumber(junior_ms) and redis.call('HEXISTS', metadata, 'filled') == 1 then
      redis.pcall('HSET', metadata, 'caught up ' .. junior, junior_ms)
    end
    if next_at > #mandate then break end
    junior, junior_ms, next_at = struct.unpack('ss', mandate, next_at)
    stored_ms = redis.call('HGET', metadata, 'caught up ' .. junior)
  end
  return false, cleared, time_us
end
