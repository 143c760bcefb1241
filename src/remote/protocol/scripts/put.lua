-- Stores any number of records, each only if it is newer, and a hint for each member that misses them. Its steps are in `put/`.
--
--   KEYS  in a fleet: the metadata key and the hints of each member that misses the records; then the key of each record
--   ARGV  the number of those members, or -1 without a metadata key; the limit on hints; '1' if a clock made the timestamps or '';
--         the latest clear that the client knows or ''; the member ids; the records;
--         then a TTL in milliseconds or '' and a condition, either once or for each record
--
-- A condition is '' for none, 'copy' for a repeat of an earlier write, 'current' for a remove without a timestamp, or one of
-- `put/conditions.lua`.
-- Returns for each record: the previous header or ''; 'room', 'ahead' or 'foreign'; 'unmet' and the stored header;
-- or 'cleared' and the marker, if the record or its clock timestamp is from before the latest clear.

local has_metadata, by_clock, known_clear, fixed_arguments = ARGV[1] ~= '-1', ARGV[3] ~= '', ARGV[4], 4
local members = has_metadata and tonumber(ARGV[1]) or 0
local keys_before, records_before = has_metadata and 1 + members or 0, fixed_arguments + members
local count = #KEYS - keys_before
local options_at = records_before + count + 1
local shares_options = #ARGV == options_at + 1
local answers, time_us = {}, nil

if shares_options and not has_metadata then
  time_us = put_usual(answers, records_before, by_clock, known_clear, ARGV[options_at], ARGV[options_at + 1])
  if answers[count] then return answers end
end

-- The later of the server's clear marker and the client's.
local cleared = has_metadata and redis.call('HGET', KEYS[1], 'cleared')
if known_clear ~= '' and not is_cleared(known_clear, cleared) then
  cleared = known_clear
  -- If there is no room for the marker, there is none for the records either.
  if has_metadata then redis.pcall('HSET', KEYS[1], 'cleared', cleared) end
end

-- The server's time. Where scripts may not call TIME, the clock timestamp of a record stands in.
local function now_us(header)
  if time_us == nil then
    local now = redis.pcall('TIME')
    time_us = microseconds(now)
  end
  return time_us or timestamp_us(header)
end

-- A full server rejects only a script's first write. After a DEL it would accept the rest of the batch.
local is_full = false

-- Returns the answer for one record and, unless that was rejected, the header that the key has now.
local function put(key, record, keep_ms, condition)
  local held, new, is_copy = header_of(key), header_in(record), condition == 'copy'
  if held == false then return 'foreign' end
  if by_clock and is_ahead(new, now_us) then return 'ahead' end
  if cleared then
    if not is_copy and is_late(new, cleared, now_us) or is_cleared(new, cleared) then return 'cleared' .. cleared end
    if held and is_cleared(held, cleared) then held = nil end
  end

  local is_plain = condition == '' or condition == 'current'
  if not is_plain and not is_copy and not is_met(condition, held, new, now_us) then return 'unmet' .. (held or '') end
  if condition == 'current' and held and takes_timestamp(new, held) then
    new = with_timestamp_of(new, held)
    record = new
  end

  if held and not is_newer(new, held) then
    if not is_same_version(new, held) then return held, held end
    if is_tombstone(new) then
      if is_copy then return held, held end
      new = repeated_remove(new, held)
      record = new
    elseif written_ms(new) <= written_ms(held) then
      -- A repeat of the same put counts only with a later write time.
      return held, held
    end
  end

  -- Without a metadata key, the writer may not know of a clear that the replaced value has survived. With its own write time,
  -- the key would be a miss until the writer has repeated the write. A repeated remove can be dated after the next clear.
  local replaces_value = held and not is_tombstone(held)
  if replaces_value and not has_metadata and by_clock and is_plain and written_ms(held) > written_ms(new) then
    record = with_written_ms(record, written_ms(held))
  end
  local failure = is_full and 'room' or store(key, record, keep_ms)
  if failure == 'room' then is_full, failure = true, store_on_full(key, record, keep_ms, held, members > 0) end
  if failure then return failure end
  return held or '', new
end

for place = #answers + 1, count do
  local key, at = KEYS[keys_before + place], shares_options and options_at or options_at + 2 * (place - 1)
  local answer, newest = put(key, ARGV[records_before + place], ARGV[at], ARGV[at + 1])
  answers[place] = answer
  for member = 1, newest and members or 0 do
    store_hint(KEYS[1], KEYS[1 + member], ARGV[fixed_arguments + member], key, newest, cleared, tonumber(ARGV[2]))
  end
end
return answers
