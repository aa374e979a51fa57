-- Precedes deliver.lua and slot.lua: adds one entry to a stream.
--
-- ARGV[5] is MAXLEN or '', ARGV[6] is 1 for NOMKSTREAM.

-- The entry's fields and values are `count` arguments, starting at ARGV[from]. Returns 'ok', 'none' (no such stream), or an
-- error's text.
local function append(key, from, count)
  local command = {'XADD', key}
  if ARGV[6] == '1' then
    command[#command + 1] = 'NOMKSTREAM'
  end
  if ARGV[5] ~= '' then
    command[#command + 1] = 'MAXLEN'
    command[#command + 1] = '~'
    command[#command + 1] = ARGV[5]
  end
  -- Redis reads an id as the entry's time, for example in XTRIM MINID.
  command[#command + 1] = '*'
  for i = from, from + count - 1 do
    command[#command + 1] = ARGV[i]
  end
  local added = redis.pcall(unpack(command))
  if not added then
    return 'none'
  elseif type(added) == 'table' and added.err then
    return added.err
  end
  return 'ok'
end

