-- Everything is about to be compared, or was.
--
--   KEYS  the ledger, the hints of the seat
--   ARGV  'begin' or 'end', 'own' or 'other', the seat, a ticket, and to end with: what says that the server is whole
--
-- What begins notes its ticket. What ends counts only if its ticket is still there: memory that was lost meanwhile has none.

local step, whose, seat, ticket, filled = unpack(ARGV)
local ledger, field = KEYS[1], whose == 'own' and 'life' or 'all ' .. seat
even_if_full(ledger)
if step == 'begin' then
  redis.call('HSET', ledger, field, ticket)
  if whose == 'other' then
    -- What it misses from now on is noted anew.
    redis.call('DEL', KEYS[2])
    redis.call('HSET', ledger, 'hints ' .. seat, 0)
  end
elseif redis.call('HGET', ledger, field) == ticket then
  if whose == 'own' then
    local now = redis.call('TIME')
    redis.call('HSET', ledger, 'filled', filled .. ' ' .. now[1])
  else
    redis.call('HDEL', ledger, field)
  end
end
return 0
