-- The checks of `put.lua` against the server's clock and the latest clear.
-- `now_us` is a function that returns the server's time, so that TIME is called only when it is needed.

-- A reply to TIME as one number, or false if the server refused the command.
local function microseconds(reply) return not reply.err and reply[1] * 1000000 + reply[2] end

-- Whether a timestamp is further ahead than a correct clock can be.
local function is_ahead(header, now_us) return timestamp_us(header) > now_us(header) + $AHEAD_MAX_US end

-- See `Header::is_postdated`.
local function is_postdated(header) return timestamp_us(header) > (written_ms(header) + $CLOCK_LEAD_MAX_MS) * 1000 end

-- See `Header::is_before_clock_step` and `Record::header_for_clock_step`. Returns that header if it is so.
local function before_clock_step(key, header, now_us)
  if not is_ahead(header, now_us) then return nil end
  if not is_postdated(header) then return header end
  local number = redis.call('GETRANGE', key, -$NUMBER_BYTES - 1, -2)
  return digest_bytes(header) == counter_digest(number) and with_written_ms(header, math.floor(timestamp_us(header) / 1000))
end

-- The lowest timestamp that a clear rejects in this call: see `PutRequest::may_be_late`.
local function late_from_us() return math.max($CLOCK_FROM_US, ARGV[3] == 'caller' and ARGV[5] * 1000 - $LATE_MAX_US or 0) end

-- Whether a clock may have made a header's timestamp before a clear. A clear from a wrong clock must not block writers.
local function is_late(header, marker, now_us)
  if is_newer(header, marker) or timestamp_us(header) < late_from_us() or is_ahead(marker, now_us) then return false end
  return not (is_dropped(header) or ARGV[3] == 'caller' and has_remove_stamp(header))
end
