-- Deletes the records that the server's clear record covers.
--
--   KEYS  the metadata key, then the keys

local cleared = redis.call('HGET', KEYS[1], 'cleared')
for place = 2, cleared and #KEYS or 0 do
  local held = header_of(KEYS[place])
  if held and is_cleared(held, cleared) then redis.call('UNLINK', KEYS[place]) end
end
return 0
