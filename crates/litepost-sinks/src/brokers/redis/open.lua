-- Claims a lane of a destination: no older fencing token can add anything from here on. Answers what is remembered.
--
-- KEYS[1] the lane's state, a hash: token, seq and id of the last event added in order, `gaps` (see gaps.rs), the
--         `gaps_token` under which those were last kept, and `e:SEQ` = `TIME ID` for each that was added out of order
-- ARGV    token, acked (what a new state begins behind), time (ms), how long out-of-order events are remembered (ms),
--         1 when there must be a state, the position to raise the state to after an accepted loss (or 0)
--
-- Answers {'FENCED', token}, {'LOST', ''}, or {'NEW' or 'KNOWN', seq, id, SEQ, ID, SEQ, ID ...}.
local state, token, acked = KEYS[1], tonumber(ARGV[1]), tonumber(ARGV[2])
local known = redis.call('HGET', state, 'token')
if known and tonumber(known) > token then
  return {'FENCED', known}
end
if not known and ARGV[5] == '1' then
  -- Made now, it would pass for the old one next time.
  return {'LOST', ''}
end
-- Any event up to `last` may have been passed. If the outbox has lost its own record of that, all count as passed.
local function reset_gaps(last, is_lost)
  redis.call('HSET', state, 'gaps', last == '0' and '0 ' or (is_lost and '0' or last) .. ' 1-' .. last)
end
local kept = redis.call('HGET', state, 'gaps_token')
redis.call('HSET', state, 'token', ARGV[1], 'gaps_token', ARGV[1])
if not known then
  redis.call('HSET', state, 'seq', ARGV[2], 'id', '')
  reset_gaps(ARGV[2])
  return {'NEW', ARGV[2], ''}
end
local reached = redis.call('HGET', state, 'seq')
-- Version 0.1.1, which records no gaps, has held the lane. If it had this very token, the outbox has lost that lease.
if kept ~= known then
  reset_gaps(reached, known == ARGV[1])
end
if ARGV[6] ~= '0' and tonumber(reached) < tonumber(ARGV[6]) then
  redis.call('HSET', state, 'seq', ARGV[6], 'id', '')
  reset_gaps(ARGV[6])
end
local answer = {'KNOWN', redis.call('HGET', state, 'seq'), redis.call('HGET', state, 'id')}
local all = redis.call('HGETALL', state)
for i = 1, #all, 2 do
  local seq = string.match(all[i], '^e:(%d+)$')
  if seq then
    local time, id = string.match(all[i + 1], '^(%d+) (.*)$')
    if tonumber(seq) <= acked and tonumber(time) < tonumber(ARGV[3]) - tonumber(ARGV[4]) then
      redis.call('HDEL', state, all[i])
    else
      answer[#answer + 1] = seq
      answer[#answer + 1] = id
    end
  end
end
return answer
