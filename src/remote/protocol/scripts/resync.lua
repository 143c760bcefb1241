-- Begins, checks or ends a full resync of a member, or stores the progress of its scan.
--
--   KEYS  the metadata key, the member's hints
--   ARGV  'begin', 'check' or 'end', 'own' or 'other', the member id, a ticket, the sync state to store at the end,
--         and the client's time in milliseconds; or 'progress' and its text
--
-- 'begin' stores the ticket. 'end' counts only if the ticket is still there: a server that lost its data has lost the ticket too.

local metadata = KEYS[1]
if ARGV[1] == 'progress' then
  -- A missing metadata key shows that hints may be lost.
  if redis.call('EXISTS', metadata) == 0 then return 0 end
  even_if_full(metadata)
  return redis.call('HSET', metadata, 'scan', ARGV[2])
end

local step, whose, member, ticket, filled, writer_ms = unpack(ARGV)
local field = whose == 'own' and 'life' or 'all ' .. member
local stored = redis.call('HGET', metadata, field)
local has_ticket = stored == ticket or stored == 'generations ' .. ticket
if step == 'check' then return has_ticket and 1 or 0 end

even_if_full(metadata)
if step == 'begin' and whose == 'own' then
  redis.call('HSET', metadata, field, ticket)
elseif step == 'begin' then
  local count, _, since_ms = missed(metadata, member)
  if lacks_only_generations(stored) and redis.call('HLEN', KEYS[2]) == count then
    -- The hints of all other keys are complete, and stay.
    redis.call('HSET', metadata, field, 'generations ' .. ticket)
  else
    -- Writes that it misses from now on get new hints.
    redis.call('DEL', KEYS[2])
    redis.call('HSET', metadata, field, ticket, 'hints ' .. member, 0, 'since ' .. member, since_ms or writer_ms)
  end
elseif has_ticket then
  if whose == 'own' then
    local now = redis.call('TIME')
    redis.call('HSET', metadata, 'filled', filled .. ' ' .. now[1])
  else
    redis.call('HDEL', metadata, field)
    caught_up(metadata, member)
  end
end
return 0
