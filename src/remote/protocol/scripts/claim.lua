-- Takes, renews or releases the lease of a fill, and returns the header that the fill must find unchanged.
--
-- A key without a record gets a placeholder, which is also the lease: its value is the holder's ticket, and its remaining TTL tells
-- when it was last renewed. So a miss adds no key that every listener would be told about. Other keys have a separate lease.
--
--   KEYS  the key; its separate lease, unless the server cannot take both keys. Such a lease is then granted to everyone.
--   ARGV  the latest clear that the client knows or ''; the time in milliseconds if a value ends the script, or '';
--         the holder's ticket; the lease's duration, 0 to release it; a placeholder, or '' if the fill has ended
--
-- Returns '1' unless another client holds the lease or a value has ended the script, and the header.

local key, lease = KEYS[1], KEYS[2]
local cleared, now_ms, holder, ms, placeholder = ARGV[1], tonumber(ARGV[2]), ARGV[3], ARGV[4], ARGV[5]
local held = header_of(key)
if held == false then return 'foreign' end
if held and cleared ~= '' and is_cleared(held, cleared) then held = nil end
if held and now_ms and not is_over(held, now_ms) then return '0' .. held end

if not held or is_fill_placeholder(held) then
  local other = held and read_value(key) or ''
  if other ~= '' and other ~= holder and redis.call('PTTL', key) > $PLACEHOLDER_MS - $FILL_LEASE_MS then
    -- The caller may have begun on a record that is gone.
    if lease and ms == '0' and redis.call('GET', lease) == holder then redis.call('DEL', lease) end
    return '0' .. held
  end
  if placeholder ~= '' or other == holder then
    local header = held or placeholder
    -- After its holder has ended, it only fences other fills, which renew it.
    local keep_ms = placeholder == '' and ms == '0' and '$FILL_LEASE_MS' or '$PLACEHOLDER_MS'
    if not redis.pcall('SET', key, ms == '0' and header or header .. holder, 'PX', keep_ms).err then
      -- Only a release must look for a separate lease too: the holder may have begun on a record that is gone.
      if ms ~= '0' then return '1' .. header end
      held = header
    elseif other == holder and ms == '0' then
      -- The server is full.
      redis.call('DEL', key)
    end
  end
elseif placeholder ~= '' then
  outlast_lease(key)
end

if not lease then return '1' .. (held or '') end
local other = redis.call('GET', lease)
if other and other ~= holder then return '0' .. (held or '') end
if other or ms ~= '0' then set_fill_lease(lease, holder, ms) end
return '1' .. (held or '')
