-- Adds to a counter: see `values/counter.rs`. The sum gets a later timestamp and keeps the counter's TTL.
--
--   KEYS  the key
--   ARGV  the latest clear that the client knows or ''; the time in milliseconds; the record of a counter with the amount to add;
--         the TTL of a new counter, '' for none, or 'no' to create none; '' or the header and the number of a value that the client
--         has verified
--
-- A value is a counter if all its bytes before the number equal those of the given counter. They include the signature.
-- Returns '1' and the new record; '0' for a missing key; or '0' and the record that is in the way, without its value if that is long.

local key, new, keep_ms, verified = KEYS[1], ARGV[3], ARGV[4], ARGV[5]
local number_at, WORD = #new - 8, 4294967296
local held = redis.pcall('GETRANGE', key, '0', '127')
if held == '' or #held < HEADER or held:sub(1, 2) ~= MARK then
  if header_of(key) == false then return 'foreign' end
  held = nil
end
if held and ARGV[1] ~= '' and is_cleared(held, ARGV[1]) then held = nil end

local high, low = struct.unpack('>I4I4', new, 3)
local number_low, number_high = struct.unpack('<I4i4', new, number_at)
local has_value = held and not is_over(held, tonumber(ARGV[2]))
if not has_value and keep_ms == 'no' then return '0' end
local function refused() return '0' .. (#held < 128 and held or held:sub(1, HEADER)) end

if held then
  local held_high, held_low = struct.unpack('>I4I4', held, 3)
  local is_later = held_high > high or held_high == high and held_low >= low
  -- No correct clock is this far ahead: AHEAD_MAX_MS.
  if is_later and (not has_value and (held_high - high) * WORD + held_low - low > 10000000 or held_high == WORD - 1) then
    return '0' .. held:sub(1, HEADER)
  end
  -- A user's version number goes up by one.
  if is_later or has_value and held_high < CLOCK_HIGH then
    low = held_low - held_low % 2 + 2
    high, low = held_high + math.floor(low / WORD), low % WORD
  end
end

local lifetime, written = new:sub(11, 18), new:sub(25, 30)
if has_value then
  local base_low, base_high
  if #held == #new and held:sub(HEADER, number_at - 1) == new:sub(HEADER, number_at - 1) and held:byte(-1) == new:byte(-1) then
    base_low, base_high = struct.unpack('<I4i4', held, number_at)
  elseif verified ~= '' and held:sub(1, HEADER) == verified:sub(1, HEADER) then
    base_low, base_high = struct.unpack('<I4i4', verified, HEADER + 1)
  else
    return refused()
  end
  number_low = number_low + base_low
  number_high, number_low = number_high + base_high + math.floor(number_low / WORD), number_low % WORD
  if number_high >= WORD / 2 or number_high < -WORD / 2 then return '0' .. held:sub(1, HEADER) end
  lifetime = held:sub(11, 18)
  if written_ms(held) > written_ms(new) then written = held:sub(25, 30) end
end

-- The digest is part of the number, so that two counters with one timestamp have different versions.
local number = struct.pack('<I4i4', number_low, number_high)
new = MARK .. struct.pack('>I4I4', high, low) .. lifetime .. '\0' .. number:sub(1, 5) .. written ..
  new:sub(HEADER, number_at - 1) .. number .. new:sub(-1)
if has_value then
  redis.call('SET', key, new, 'KEEPTTL')
elseif keep_ms == '' then
  redis.call('SET', key, new)
else
  redis.call('SET', key, new, 'PX', keep_ms)
end
return '1' .. new
