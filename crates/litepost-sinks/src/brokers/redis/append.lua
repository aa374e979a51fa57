-- Precedes deliver.lua and slot.lua: adds one entry to a stream.
--
-- ARGV[5] is MAXLEN or '', ARGV[6] is 1 for NOMKSTREAM.

-- The highest entry of each stream: ids must ascend.
local tops = {}
local function top(key)
  if not tops[key] then
    tops[key] = {0, 0}
    local info = redis.pcall('XINFO', 'STREAM', key)
    for i = 1, info.err and 0 or #info, 2 do
      if info[i] == 'last-generated-id' then
        local ms, n = string.match(info[i + 1], '^(%d+)-(%d+)$')
        tops[key] = {tonumber(ms), tonumber(n)}
      end
    end
  end
  return tops[key]
end

-- The entry's fields and values are `count` arguments, starting at ARGV[from]. Returns 'ok', 'none' (no such stream), or an
-- error's text.
local function append(key, seq, from, count)
  local high = top(key)
  if seq > high[1] then
    high = {seq, 0}
  else
    high = {high[1], high[2] + 1}
  end
  local command = {'XADD', key}
  if ARGV[6] == '1' then
    command[#command + 1] = 'NOMKSTREAM'
  end
  if ARGV[5] ~= '' then
    command[#command + 1] = 'MAXLEN'
    command[#command + 1] = '~'
    command[#command + 1] = ARGV[5]
  end
  command[#command + 1] = string.format('%.0f-%.0f', high[1], high[2])
  for i = from, from + count - 1 do
    command[#command + 1] = ARGV[i]
  end
  local added = redis.pcall(unpack(command))
  if not added then
    return 'none'
  elseif type(added) == 'table' and added.err then
    return added.err
  end
  tops[key] = high
  return 'ok'
end

