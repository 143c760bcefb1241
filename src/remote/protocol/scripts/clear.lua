-- Remembers a clear, if it was made after the one that is known, and answers with the one that is remembered.
--
--   KEYS  the ledger         ARGV  its header

local known = redis.call('HGET', KEYS[1], 'cleared')
if known and written_ms(known) >= written_ms(ARGV[1]) then return known end
even_if_full(KEYS[1])
redis.call('HSET', KEYS[1], 'cleared', ARGV[1])
return ARGV[1]
