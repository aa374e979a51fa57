-- Precedes deliver.lua and slot.lua: adds one entry to a stream.
--
-- ARGV[5] is MAXLEN or '', ARGV[6] is 1 for NOMKSTREAM.

-- The entry's fields and values are `count` arguments, starting at ARGV[from]. Returns 'ok', 'none' (no such stream),
-- 'forbidden' (by the user's ACL), or an error's text. `key` is nil for a stream that the script may not declare (see acl.rs).
local function append(key, from, count)
  if not key then
    return 'forbidden'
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
  -- Redis reads an id as the entry's time, for example in XTRIM MINID.
  command[#command + 1] = '*'
  for i = from, from + count - 1 do
    command[#command + 1] = ARGV[i]
  end
  local added = redis.pcall(unpack(command))
  if not added then
    return 'none'
  elseif type(added) == 'table' and added.err then
    -- An ACL's selector can allow the key to the script, but not to XADD. The text changed in Redis 7.2.
    local is_forbidden = string.find(added.err, "can't access", 1, true) or string.find(added.err, 'permissions to access', 1, true)
    return is_forbidden and 'forbidden' or added.err
  end
  return 'ok'
end

