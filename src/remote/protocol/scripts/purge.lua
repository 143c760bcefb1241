-- Deletes a record that a clear covers.
--
--   KEYS  the key         ARGV  the clear record

local held = header_of(KEYS[1])
if held and is_cleared(held, ARGV[1]) then redis.call('UNLINK', KEYS[1]) end
return 0
