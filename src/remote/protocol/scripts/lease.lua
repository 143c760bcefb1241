-- Whether this one may go on an errand, for so long. Who has it already has it anew; 0 gives it back.
--
--   KEYS  the lease         ARGV  the name of who asks, milliseconds

local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then return 0 end
-- After this a server that is full takes it, too: see even_if_full.
redis.call('DEL', KEYS[1])
if ARGV[2] ~= '0' then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) end
return 1
