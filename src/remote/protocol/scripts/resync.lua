-- Begins or ends a full resync of a member.
--
--   KEYS  the metadata key, the member's hints
--   ARGV  'begin' or 'end', 'own' or 'other', the member id, a ticket, the sync state to store at the end,
--         and the client's time in milliseconds
--
-- 'begin' stores the ticket. 'end' counts only if the ticket is still there: a server that lost its data has lost the ticket too.

local step, whose, member, ticket, filled, writer_ms = unpack(ARGV)
local metadata, field = KEYS[1], whose == 'own' and 'life' or 'all ' .. member
even_if_full(metadata)
local stored = redis.call('HGET', metadata, field)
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
elseif stored == ticket or stored == 'generations ' .. ticket then
  if whose == 'own' then
    local now = redis.call('TIME')
    redis.call('HSET', metadata, 'filled', filled .. ' ' .. now[1])
  else
    redis.call('HDEL', metadata, field)
    caught_up(metadata, member)
  end
end
return 0
