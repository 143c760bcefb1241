-- Deletes the hints of writes that have been delivered. A hint for a newer write of the same key stays.
--
--   KEYS  the metadata key, the member's hints         ARGV  the member id, then each key and its delivered header

local member, cleared = ARGV[1], redis.call('HGET', KEYS[1], 'cleared')
local count = missed(KEYS[1], member)
if count == 0 or redis.call('HLEN', KEYS[2]) ~= count then return 0 end
even_if_full(KEYS[1])
for place = 2, #ARGV, 2 do
  local key, delivered = ARGV[place], ARGV[place + 1]
  local known = redis.call('HGET', KEYS[2], key)
  local is_done = known and not is_cleared(delivered, cleared) and not is_newer(known, delivered)
  if known and (is_done or is_cleared(known, cleared)) then redis.call('HDEL', KEYS[2], key) end
end
redis.call('HSET', KEYS[1], 'hints ' .. member, redis.call('HLEN', KEYS[2]))
caught_up(KEYS[1], member)
return 0
