-- What the scripts share. Their text is put before each of them.
--
--   a record:  2 bytes of mark | 22 bytes that order versions | 6 when written | 1 form | the value
--   the ledger of a server: what it knows of itself, and how many hints it has for each other that missed something

local HEADER, MARK = 31, '\220\193'

-- Whether version a is above version b. Numbers of 64 bits do not fit Lua's, and Lua compares text as people sort it:
-- so six pieces of at most 32 bits are compared, one after the other.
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

-- The header that a key has: nothing, or false when it has something else than a record.
local function header_of(key)
  local header = redis.pcall('GETRANGE', key, 0, HEADER - 1)
  if header == '' then
    -- There is nothing, or an empty text of somebody else.
    if redis.call('EXISTS', key) == 1 then return false end
    return nil
  end
  if header.err and header.err:sub(1, 9) ~= 'WRONGTYPE' then error(header) end
  if header.err or #header < HEADER or header:sub(1, 2) ~= MARK then return false end
  return header
end

-- When what has this header was written.
local function written_ms(header)
  local high, low = struct.unpack('>I2I4', header, 25)
  return high * 4294967296 + low
end

-- Whether what has this header was written before the last clear that the server knows, if it knows one.
local function is_cleared(header, cleared)
  return cleared and written_ms(header) <= written_ms(cleared)
end

-- How many hints there should be for a seat, and who mends everything, if it missed more than hints can tell.
local function missed(ledger, seat)
  local known = redis.call('HMGET', ledger, 'hints ' .. seat, 'all ' .. seat)
  return tonumber(known[1] or 0), known[2]
end

-- Lets the script write to a key that never ends, though the server is full and evicts nothing: it refuses only the first write
-- of a script, and only if that may take memory. For the few bytes that it takes to clear a cache and to repair it.
local function even_if_full(key) redis.call('PERSIST', key) end
