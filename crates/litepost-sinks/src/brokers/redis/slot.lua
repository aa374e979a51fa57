-- Adds events to the streams of one hash slot of a cluster, each once, in one atomic step (see cluster.rs).
--
-- KEYS[1] the slot's state, a hash shared by all lanes: `generation`; for each lane `token:LANE`, `seq:LANE` (the position in
--         the lane's state, as last reported) and `runs:LANE` (how often this script has run); `e:SEQ` = `TIME GENERATION ID`
--         for each event that was added and not yet forgotten
-- KEYS[2..] the streams
-- ARGV    1 token, 2 time (ms), 3 1 when in order, 4 the position in the lane's state, 5 and 6 as in append.lua,
--         7 generation, 8 LANE (generation and index), 9 the runs that must be remembered, 10 positions to forget,
--         11 and 12 also forget events up to this position that were added before this time ('' to skip the scan),
--         13 the oldest generation whose events count as added; then the events as in deliver.lua
--
-- Returns {'FENCED', token}, {'LOST', runs}, or {'OK', runs} followed by one word per event as in deliver.lua.
local state, lane = KEYS[1], ARGV[8]
local known = redis.call('HMGET', state, 'generation', 'token:' .. lane, 'seq:' .. lane, 'runs:' .. lane)
if tonumber(known[1] or 0) > tonumber(ARGV[7]) or tonumber(known[2] or 0) > tonumber(ARGV[1]) then
  return {'FENCED', known[2] or 'unknown'}
end
local runs = tonumber(known[4] or 0)
if runs < tonumber(ARGV[9]) then
  return {'LOST', string.format('%.0f', runs)}
end
runs = string.format('%.0f', runs + 1)
-- A request of an earlier connection may arrive after its events were forgotten: the position covers them.
local last = math.max(tonumber(known[3] or 0), tonumber(ARGV[4]))
redis.call('HSET', state, 'generation', ARGV[7], 'token:' .. lane, ARGV[1], 'seq:' .. lane, string.format('%.0f', last),
  'runs:' .. lane, runs)
for seq in string.gmatch(ARGV[10], '%d+') do
  redis.call('HDEL', state, 'e:' .. seq)
end
if ARGV[11] ~= '' then
  local all = redis.call('HGETALL', state)
  for i = 1, #all, 2 do
    local seq = string.match(all[i], '^e:(%d+)$')
    if seq and tonumber(seq) <= tonumber(ARGV[11]) and tonumber(string.match(all[i + 1], '^%d+')) < tonumber(ARGV[12]) then
      redis.call('HDEL', state, all[i])
    end
  end
end

local answer, failed, at = {'OK', runs}, {}, 14
while at <= #ARGV do
  local seq, id, line = tonumber(ARGV[at]), ARGV[at + 1], ARGV[at + 2]
  local key, count = KEYS[1 + tonumber(ARGV[at + 3])], tonumber(ARGV[at + 4])
  local generation, added = string.match(redis.call('HGET', state, 'e:' .. ARGV[at]) or '', '^%d+ (%d+) (.*)$')
  local there = (ARGV[3] == '1' and seq <= last) or (added == id and tonumber(generation) >= tonumber(ARGV[13]))
  local word = 'ok'
  if failed[line] then
    word = '-'
  elseif not there then
    word = append(key, at + 5, count)
    if word == 'ok' then
      redis.call('HSET', state, 'e:' .. ARGV[at], ARGV[2] .. ' ' .. ARGV[7] .. ' ' .. id)
    else
      failed[line] = true
    end
  end
  answer[#answer + 1] = word
  at = at + 5 + count
end
return answer
