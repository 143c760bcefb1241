-- Deletes a record that is not newer than a header. A header from before the latest clear says nothing about later writes.
--
--   KEYS  the metadata key, the key         ARGV  the header

local held = header_of(KEYS[2])
if held == false then return 'foreign' end
local cleared = redis.call('HGET', KEYS[1], 'cleared')
if held and not is_cleared(ARGV[1], cleared) and not is_newer(held, ARGV[1]) then redis.call('DEL', KEYS[2]) end
return ''
