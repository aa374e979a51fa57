-- Records in the lane's state what slot.lua has added in a cluster (see cluster.rs).
--
-- KEYS[1] the lane's state (see open.lua)
-- ARGV    token, seq and id of the new position, then further fields and values
--
-- Returns {'FENCED', token} or {'OK'}.
local known = redis.call('HMGET', KEYS[1], 'token', 'seq')
if known[1] ~= ARGV[1] then
  return {'FENCED', known[1] or '0'}
end
if tonumber(ARGV[2]) > tonumber(known[2]) then
  redis.call('HSET', KEYS[1], 'seq', ARGV[2], 'id', ARGV[3])
end
for at = 4, #ARGV, 2 do
  redis.call('HSET', KEYS[1], ARGV[at], ARGV[at + 1])
end
return {'OK'}
