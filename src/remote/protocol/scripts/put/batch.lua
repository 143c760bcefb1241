-- The usual writes of `usual.lua`, with a few commands for a whole batch: see `transport/put_batch.rs`.
-- The client has checked that the keys differ, and that the clear rejects no record. Unless the caller chose the timestamps,
-- none is earlier than the one before it. So a stored record that is earlier than the first is earlier than its own replacement.

-- For each key, false if it may be missing, or else at least the bytes where a header would be.
local function read_batch(count, is_short)
  -- MGET copies whole values into Lua. The first one shows whether short values are about to replace long ones.
  if is_short and redis.pcall('GETRANGE', KEYS[1], '$SHORT_RECORD_BYTES', '$SHORT_RECORD_BYTES') == '' then
    local records = redis.pcall('MGET', unpack(KEYS, 1, count))
    if not records.err then return records end
  end

  local headers = {}
  for place = 1, count do
    local header = read_header(KEYS[place])
    headers[place] = header ~= '' and header
  end
  return headers
end

-- Turns the results of `read_batch` into answers, up to the first that is not usual. Returns their number.
local function check_batch(stored, before, condition, cleared)
  local struct, missing, count = struct, {}, 0
  local first, is_sorted = ARGV[before + 1], ARGV[3] ~= 'caller'
  local high, low = stamp_words(first)
  local ms = written_ms(first)
  local cleared_ms = cleared ~= '' and written_ms(cleared) or -1
  -- An add replaces nothing here, and a remove without a timestamp no caller's version.
  local high_min = condition == 'absent' and 2^32 or condition == 'current' and $CLOCK_HIGH or 0

  for place = 1, #stored do
    local held = stored[place]
    if held then
      if #held < $HEADER_BYTES then break end
      local mark, held_high, held_low, held_lifetime, _, _, _, held_ms_high, held_ms_low = split_header(held)
      local held_ms = held_ms_high * 2^32 + held_ms_low
      if mark ~= $MARK_NUMBER or held_ms > ms or held_high < high_min then break end
      if condition == 'current' and is_callers_lifetime(held_lifetime) then break end
      if not is_sorted then
        local own = ARGV[before + place]
        high, low = stamp_words(own)
      end
      if held_high > high or held_high == high and held_low >= low then break end

      -- Cutting off a few bytes costs more than sending them.
      if #held > $UNCUT_RECORD_BYTES then stored[place] = header_in(held) end
      if held_ms <= cleared_ms then stored[place] = '' end
    else
      missing[#missing + 1] = KEYS[place]
      stored[place] = ''
    end
    count = place
  end

  -- Another program's empty string, or its key of another type, can look missing.
  if missing[1] and redis.pcall('EXISTS', unpack(missing)) ~= 0 then return 0 end
  return count
end

-- Whether the server knows a command, and the user may run it. The check causes no denial.
local function can_run(...)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, ...)
  return is_known and is_allowed
end

-- MSETEX is replicated as it is. An older replica skips it and still reports the full offset, and an older server cannot load
-- it from an append-only file. So it is used only where no write is passed on: the file also advances the offset.
local function can_run_msetex()
  if not (can_run('MSETEX', '1', KEYS[1], '') and can_run('INFO', 'replication')) then return false end

  local info = redis.pcall('INFO', 'replication')
  return type(info) == 'string' and info:find('master_repl_offset:0', 1, true) and info:find('repl_backlog_active:0', 1, true)
end

-- Stores the first `count` records, up to the first failure. Returns how many it has stored.
local function write_batch(count, before, keep_ms)
  local keys, arguments = KEYS, ARGV

  local has_bulk_command
  if keep_ms == '' then has_bulk_command = can_run('MSET', keys[1], '') else has_bulk_command = can_run_msetex() end
  if not has_bulk_command then
    for place = 1, count do
      if store(keys[place], arguments[before + place], keep_ms) then return place - 1 end
    end
    return count
  end

  -- This allocates the table at its final size.
  local words = { unpack({}, 1, 2 * count + 2) }
  for place = 1, count do
    words[2 * place - 1] = keys[place]
    words[2 * place] = arguments[before + place]
  end
  if keep_ms == '' then return redis.pcall('MSET', unpack(words, 1, 2 * count)).err and 0 or count end

  words[2 * count + 1], words[2 * count + 2] = 'PX', keep_ms
  return redis.pcall('MSETEX', count, unpack(words)) == 1 and count or 0
end

-- Stores the record `ARGV[before + n]` under `KEYS[n]`, up to the first that is not usual. Returns their answers.
local function put_batch(count, before, by_clock, cleared, is_short)
  local last = ARGV[before + count]
  local keep_ms, condition = ARGV[before + count + 1], ARGV[before + count + 2]
  if by_clock then
    local now = redis.pcall('TIME')
    local time_us = microseconds(now)
    if time_us and timestamp_us(last) > time_us + $AHEAD_MAX_US then return {} end
  end

  local answers = read_batch(count, is_short)
  local usual = check_batch(answers, before, condition, cleared)
  local stored = usual > 0 and write_batch(usual, before, keep_ms) or 0
  return stored == count and answers or { unpack(answers, 1, stored) }
end
