-- Adds to a counter: see `values/counter.rs`. The sum gets a later timestamp and keeps the counter's TTL.
--
--   KEYS  the key; in a fleet, the metadata key
--   ARGV  the latest clear that the client knows or ''; the time in milliseconds; the record of a counter with the amount to add;
--         the TTL of a new counter, '' for none, or 'no' to create none; '' or the header and the number of a value that the client
--         has verified; in a fleet, the mandate
--
-- A value is a counter if all its bytes before the number equal those of the given counter. They include the signature.
-- Returns '1' and the new record; '0' for a missing key; or '0' and the record that is in the way, without its value if that is long.
-- Returns 'outdated' if the mandate is.

if KEYS[2] then
  if is_outdated(KEYS[2], ARGV[6]) then return 'outdated' end
end

local key, cleared, now_ms, new, keep_ms, verified = KEYS[1], ARGV[1], tonumber(ARGV[2]), ARGV[3], ARGV[4], ARGV[5]
local held = redis.pcall('GETRANGE', key, '0', '$COUNTER_END_OFFSET')
if not is_record(held) then
  if header_of(key) == false then return 'foreign' end
  held = nil
end
if held and cleared ~= '' and is_cleared(held, cleared) then held = nil end
local has_value = held and not is_over(held, now_ms)
if not has_value and keep_ms == 'no' then return '0' end

-- The stamp of the sum. A stamp is twice its timestamp.
local high, low = stamp_words(new)
local is_counted_up
if held then
  local held_high, held_low = stamp_words(held)
  local is_later = held_high > high or held_high == high and held_low >= low
  local is_too_far_ahead = not has_value and (held_high - high) * 2^32 + held_low - low > 2 * $AHEAD_MAX_US
  if is_later and (is_too_far_ahead or held_high == 2^32 - 1) then return '0' .. header_in(held) end
  -- A user's version number goes up by one.
  is_counted_up = is_later or has_value and has_version_number(held)
  if is_counted_up then
    low = held_low - held_low % 2 + 2
    -- In a fleet, a decision has an odd clock timestamp.
    if KEYS[2] and low % 4 == 0 and not has_version_number(held) then low = low + 2 end
    high, low = held_high + math.floor(low / 2^32), low % 2^32
  end
end

-- The sum, its lifetime and its write time.
local prefix, suffix, sum_low, sum_high = counter_prefix(new), counter_suffix(new), counter_words(new)
local lifetime, written = lifetime_bytes(new), written_bytes(new)
if has_value then
  local base_low, base_high
  if #held == #new and counter_prefix(held) == prefix and counter_suffix(held) == suffix then
    base_low, base_high = counter_words(held)
  elseif verified ~= '' and header_in(held) == header_in(verified) then
    base_low, base_high = words_after_header(verified)
  else
    local is_complete = #held <= $COUNTER_END_OFFSET
    return '0' .. (is_complete and held or header_in(held))
  end
  sum_low = sum_low + base_low
  sum_high, sum_low = sum_high + base_high + math.floor(sum_low / 2^32), sum_low % 2^32
  if sum_high >= 2^31 or sum_high < -2^31 then return '0' .. header_in(held) end
  -- See `Lifetime::derived_by_cache`. A sum that counts up from a caller's version stays on that caller's scale.
  lifetime = lifetime_bytes(held)
  if is_result(held) or not is_counted_up and not is_by_cache(held) then
    local count, at_ms = $CACHE_MARK, expires_ms(held)
    lifetime = lifetime_bytes_of(count, at_ms)
  end
  -- A clear that is unknown or has yet to arrive must cover the sum if it covers the counter.
  written = written_bytes(held)
end
if held and is_tombstone(held) then
  -- The increment may have been called before the delete. A retry of that delete must not take the counter for an earlier one.
  local deleted_ms = math.min(written_ms(held), math.floor(timestamp_us(held) / 1000))
  if deleted_ms > written_ms(new) then written = written_bytes_of(deleted_ms) end
end

local stamp, sum = struct.pack('>I4I4', high, low), struct.pack('<I4i4', sum_low, sum_high)
local digest = counter_digest(sum)
new = join_header(stamp, lifetime, digest, written) .. prefix .. sum .. suffix
if has_value then
  redis.call('SET', key, new, 'KEEPTTL')
elseif keep_ms == '' then
  redis.call('SET', key, new)
else
  redis.call('SET', key, new, 'PX', keep_ms)
end
return '1' .. new
