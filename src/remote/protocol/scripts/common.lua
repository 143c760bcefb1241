-- Functions that all scripts share. This text is put before each script.
--
--   a record:  2 bytes of mark | 22 bytes that order versions | 6 bytes of write time | 1 byte of form | the value

local HEADER, MARK = 31, '\220\193'

-- Whether version a is newer than version b. Lua's numbers cannot hold 64 bits and its strings compare by locale, so this
-- compares six pieces of at most 32 bits.
local function above(a, b)
  local a1, a2, a3, a4, a5, a6 = struct.unpack('>I4I4I4I4I4I2', a, 3)
  local b1, b2, b3, b4, b5, b6 = struct.unpack('>I4I4I4I4I4I2', b, 3)
  if a1 ~= b1 then return a1 > b1 end
  if a2 ~= b2 then return a2 > b2 end
  if a3 ~= b3 then return a3 > b3 end
  if a4 ~= b4 then return a4 > b4 end
  if a5 ~= b5 then return a5 > b5 end
  return a6 > b6
end

-- A key's header: nil if the key is missing, false if it holds something other than a record.
local function header_of(key)
  -- Numbers are passed as text, because converting them takes as long as the command.
  local header = redis.pcall('GETRANGE', key, '0', '30')
  if header == '' then
    -- The key is missing, or holds another program's empty string.
    if redis.call('EXISTS', key) == 1 then return false end
    return nil
  end
  if header.err and header.err:sub(1, 9) ~= 'WRONGTYPE' then error(header) end
  if header.err or #header < HEADER or header:sub(1, 2) ~= MARK then return false end
  return header
end

-- A record's write time.
local function written_ms(header)
  local high, low = struct.unpack('>I2I4', header, 25)
  return high * 4294967296 + low
end

-- Whether a clear marker, which may be nil, covers a record.
local function is_cleared(header, cleared)
  return cleared and written_ms(header) <= written_ms(cleared)
end

-- When a value expires. That is the lower 43 of 64 bits; all ones mean never.
local NEVER_MS = 8796093022207
local function expires_ms(header)
  local high, low = struct.unpack('>I4I4', header, 11)
  return high % 2048 * 4294967296 + low
end

-- Whether a record is a tombstone or has expired.
local function is_over(header, now_ms)
  return header:byte(10) % 2 == 1 or expires_ms(header) <= math.min(now_ms, NEVER_MS - 1)
end

-- The upper half of a stored timestamp is at least this if a clock made it: September 2001 in microseconds.
local CLOCK_HIGH = 465662

-- The expected number of hints for a member, and the state of its full resync if it needs one.
local function missed(metadata, member)
  local known = redis.call('HMGET', metadata, 'hints ' .. member, 'all ' .. member)
  return tonumber(known[1] or 0), known[2]
end

-- Records when a member last got the writes that it had missed. Clients choose the replica that decides conditions by this.
local function caught_up(metadata, member)
  local now = redis.call('TIME')
  redis.call('HSET', metadata, 'caught up ' .. member, now[1] .. string.format('%03d', math.floor(now[2] / 1000)))
end

-- Lets the script write to a key without a TTL on a full server that does not evict. A server rejects only a script's first write,
-- and only if that can take memory. For the few bytes that a clear or a repair needs.
local function even_if_full(key) redis.call('PERSIST', key) end
