-- Replaces a record's header, without its value, if it still has the expected header.
--
--   KEYS  the key         ARGV  the expected header, the new header, the TTL in milliseconds or ''

if header_of(KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SETRANGE', KEYS[1], 0, ARGV[2])
if ARGV[3] == '' then redis.call('PERSIST', KEYS[1]) else redis.call('PEXPIRE', KEYS[1], ARGV[3]) end
return 1
