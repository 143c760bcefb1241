-- Deletes a record that is not newer than a header. A header from before the latest clear says nothing about later writes.
-- Under a mandate, it deletes only that very version.
--
--   KEYS  the metadata key, the key         ARGV  the header, perhaps a mandate

if ARGV[2] then
  if is_outdated(KEYS[1], ARGV[2]) then return 'outdated' end
end

local held = header_of(KEYS[2])
if held == false then return 'foreign' end
if not held or ARGV[2] and not is_same_version(held, ARGV[1]) then return '' end

local cleared = redis.call('HGET', KEYS[1], 'cleared')
if not is_cleared(ARGV[1], cleared) and not is_newer(held, ARGV[1]) then redis.call('DEL', KEYS[2]) end
return ''
