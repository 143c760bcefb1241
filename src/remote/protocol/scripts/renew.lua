-- Gives a record another header, and leaves its value where it is, if it still has the one that it is said to have.
--
--   KEYS  the key         ARGV  the header that it has, the one that it is given, milliseconds to keep it or ''

if header_of(KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SETRANGE', KEYS[1], 0, ARGV[2])
if ARGV[3] == '' then redis.call('PERSIST', KEYS[1]) else redis.call('PEXPIRE', KEYS[1], ARGV[3]) end
return 1
