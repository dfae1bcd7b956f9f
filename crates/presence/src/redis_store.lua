-- Executes one request of a process, and returns the changes since its last one. The server runs the script atomically, and only its clock counts.
-- `table.rs` does the same in memory, and has the reasons.
--
-- KEYS: nodes (ID to incarnation), deadlines (IDs by time), deaths (incarnation to ID), unclaimed (deaths in order), claims (death to claim), confirmed (deaths by time), changes (last ones), state (time, version, timeout of the nodes).
-- ARGV: timeout in ms, last version that the process has seen, request, ID and incarnation of the node, detail of the request.
if redis.replicate_commands then redis.replicate_commands() end
local nodes, deadlines, deaths, unclaimed, claims, confirmed, changes, state = unpack(KEYS)
local timeout, seen, request, id, incarnation, detail = unpack(ARGV)
local clock = redis.call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)
local last = redis.call('HMGET', state, 'time', 'version', 'timeout')
-- Observers send only this request, and may have another timeout than the nodes.
if request == 'poll' then timeout = last[3] or timeout end
timeout = tonumber(timeout)
-- The first version is the time. After a loss of data, versions are therefore higher than those that processes have seen.
local time, version = tonumber(last[1] or now), tonumber(last[2] or now)

local function publish(change, node, number, silence)
  version = version + 1
  redis.call('RPUSH', changes, change .. ' ' .. number .. ' ' .. silence .. ' ' .. node)
  redis.call('LTRIM', changes, -1000, -1)
end

local function is_up()
  return redis.call('HGET', nodes, id) == incarnation
end

local function release(death)
  redis.call('HDEL', claims, death)
  redis.call('ZADD', unclaimed, version, death)
end

local function remove(node, number)
  redis.call('HDEL', nodes, node)
  redis.call('ZREM', deadlines, node)
  local claimed = redis.call('HGETALL', claims)
  for at = 1, #claimed, 2 do
    if string.sub(claimed[at + 1], 1, #number) == number then release(claimed[at]) end
  end
end

local pause = now - time
if pause < 0 or pause > timeout * 2 / 5 then
  for _, node in ipairs(redis.call('HKEYS', nodes)) do redis.call('ZADD', deadlines, now + timeout, node) end
end
if (request == 'beat' or request == 'join') and is_up() then redis.call('ZADD', deadlines, now + timeout, id) end

for _, node in ipairs(redis.call('ZRANGEBYSCORE', deadlines, '-inf', now)) do
  local number = redis.call('HGET', nodes, node)
  local silence = now - redis.call('ZSCORE', deadlines, node) + timeout
  remove(node, number)
  redis.call('HSET', deaths, number, node)
  redis.call('ZADD', unclaimed, version, number)
  publish('down', node, number, silence)
end
while redis.call('HLEN', deaths) > 10000 do
  local oldest = redis.call('ZRANGE', unclaimed, 0, 0)[1]
  if not oldest then break end
  redis.call('ZREM', unclaimed, oldest)
  redis.call('HDEL', deaths, oldest)
end

local outcome = {'done'}
if request == 'join' then
  local owner = redis.call('HGET', nodes, id)
  if not owner and (redis.call('HEXISTS', deaths, incarnation) == 1 or redis.call('ZSCORE', confirmed, incarnation)) then
    outcome = {'unknown'}
  elseif not owner then
    redis.call('HSET', nodes, id, incarnation)
    redis.call('ZADD', deadlines, now + timeout, id)
    publish(detail, id, incarnation, 0)
  elseif owner ~= incarnation then
    outcome = {'occupied', owner, redis.call('ZSCORE', deadlines, id)}
  end
elseif (request == 'beat' or request == 'claim') and not is_up() then
  outcome = {'unknown'}
elseif request == 'claim' then
  local claim, death = incarnation .. ' ' .. detail, nil
  local claimed = redis.call('HGETALL', claims)
  for at = 1, #claimed, 2 do
    if claimed[at + 1] == claim then death = claimed[at] end
  end
  death = death or redis.call('ZRANGE', unclaimed, 0, 0)[1]
  if death then
    redis.call('ZREM', unclaimed, death)
    redis.call('HSET', claims, death, claim)
    outcome = {'claimed', death, redis.call('HGET', deaths, death)}
  end
elseif request == 'release' then
  local claim = redis.call('HGET', claims, detail)
  if claim and string.sub(claim, 1, #incarnation) == incarnation then release(detail) end
elseif request == 'confirm' then
  redis.call('HDEL', deaths, detail)
  redis.call('HDEL', claims, detail)
  redis.call('ZREM', unclaimed, detail)
  for _, old in ipairs(redis.call('ZRANGEBYSCORE', confirmed, '-inf', now - 3600000)) do redis.call('ZREM', confirmed, old) end
  redis.call('ZADD', confirmed, now, detail)
elseif request == 'leave' and is_up() then
  remove(id, incarnation)
  publish('left', id, incarnation, 0)
end

redis.call('HSET', state, 'time', now, 'version', version, 'timeout', timeout)
local missing = version - (tonumber(seen) or 0)
local has_deaths = redis.call('ZCARD', unclaimed)
if missing < 0 or missing > redis.call('LLEN', changes) then
  return {outcome, version, has_deaths, timeout, 'nodes', redis.call('HGETALL', nodes)}
elseif missing == 0 then
  return {outcome, version, has_deaths, timeout, 'changes', {}}
end
return {outcome, version, has_deaths, timeout, 'changes', redis.call('LRANGE', changes, -missing, -1)}
