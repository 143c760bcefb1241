-- Stores a clear record if it is newer than the stored one, and returns the one that is stored afterwards.
--
--   KEYS  the metadata key         ARGV  the clear record

local known = redis.call('HGET', KEYS[1], 'cleared')
if known and written_ms(known) >= written_ms(ARGV[1]) then return known end
even_if_full(KEYS[1])
redis.call('HSET', KEYS[1], 'cleared', ARGV[1])
return ARGV[1]
