-- Takes a lease if it is free, or renews it for its holder. A duration of 0 releases it. Returns 1 unless another client holds it.
--
--   KEYS  the lease         ARGV  the holder's ticket, milliseconds, '1' for the lease of a fill or ''

local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then return 0 end
if ARGV[3] ~= '' then
  set_fill_lease(KEYS[1], ARGV[1], ARGV[2])
  return 1
end
-- After this write, a full server accepts the next one too: see even_if_full.
redis.call('DEL', KEYS[1])
if ARGV[2] ~= '0' then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) end
return 1
