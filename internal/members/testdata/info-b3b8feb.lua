-- info: returns this node's info, and begins its wait when it may have forgotten grants (R6).
--
-- KEYS   quorumlock:meta: "READY LONGEST MAXTTL NODES DEPLOYMENT DURABLE RUN HISTORY"
--          READY       when the node starts to grant, in µs of its own clock, 16 digits
--          LONGEST     the longest TTL, in ms, that this wait allows for
--          MAXTTL ...  the settings of the deployment; '-' is no name; DURABLE is 1 when a restart loses nothing
--          RUN ...     the server process that wrote this, and the history of its data
-- ARGV   the client's MAXTTL, NODES and DEPLOYMENT; '1' when they may be written to a node without a meta key, else '0'
--
-- Replies this node's clock in µs; the meta value, '' when there is none; and of INFO the run id, the history, the role, the
-- version, '1' when keys may be evicted, and how many replicas are connected: '-' without permission for INFO.
--
-- A node without a meta key is new, or has forgotten everything. It grants after every lock that it could have forgotten is
-- over, which takes the longest TTL and 20 %. The same holds when another process than RUN answers, or one with another HISTORY:
-- the replication id changes with a promotion, and the number of evicted keys with lost keys.
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local info = redis.pcall('INFO')
info = type(info) == 'string' and info or ''
local function field(name)
  return string.match(info, '\n' .. name .. ':([^\r\n]+)') or '-'
end
local run, role, policy = field('run_id'), field('role'), field('maxmemory_policy')
-- A server gets a new replication id also when its first replica or a backup connects. Only a promotion leaves a second id.
local promoted = not string.match(field('master_replid2'), '^[0-]*$')
local history = (promoted and field('master_replid') or '-') .. '/' .. field('evicted_keys')
local evicts = field('maxmemory') ~= '0' and policy ~= 'noeviction' and policy ~= '-'
local meta = redis.call('GET', KEYS[1]) or ''

if role ~= 'slave' then
  -- Every command that the other scripts use, without an effect: a user who lacks a permission gets no lock, instead of one
  -- that cannot be released.
  local none = 'quorumlock:none'
  redis.call('HSET', none, 0, 0)
  redis.call('HGET', none, 0)
  redis.call('HMGET', none, 0)
  redis.call('DEL', none)
  redis.call('INCRBY', none, 0)
  redis.call('DECRBY', none, 0)
  redis.call('SET', none, 0, 'PX', 1, 'XX')
  redis.call('DEL', none)
  redis.call('MGET', none)
  redis.call('EXISTS', none)
  redis.call('PTTL', none)
  redis.call('PEXPIRE', none, 1)
  redis.call('ZADD', none, 'XX', 0, 0)
  redis.call('ZPOPMIN', none)
  redis.call('ZRANGE', none, 0, 0)
  redis.call('ZREM', none, 0)
  redis.call('PUBLISH', 'quorumlock:wake:', '')

  local function wait(ttl)
    return now + ttl * 1200 + 10000
  end
  local ready, longest, ttl, rest, last_run, last_history = string.match(meta, '^(%d+) (%d+) (%d+) (%S+ %S+ %d) (%S+) (%S+)$')
  local own, changed = tonumber(ARGV[1]), true
  if not ready then
    ready, longest, ttl, rest = wait(own), own, own, ARGV[2] .. ' ' .. ARGV[3] .. ' 0'
    changed = ARGV[4] == '1'
  else
    ready, longest, ttl = tonumber(ready, 10), tonumber(longest), tonumber(ttl)
    local durable = string.sub(rest, -1) == '1' and run ~= last_run and not promoted and field('aof_enabled') ~= '0'
    if run ~= '-' and (run ~= last_run or history ~= last_history) then
      if not durable then -- a server that was a replica once may have missed grants, whatever it writes down
        ready, longest = math.max(ready, wait(ttl)), ttl
      end
    elseif ready > now and own > longest then -- it may have forgotten a longer lock as well
      ready, longest = ready + (own - longest) * 1200, own
    else
      changed = false
    end
  end
  if ready > wait(longest) then -- the clock was set back
    ready, changed = wait(longest), true
  end
  if changed then
    meta = string.format('%016.0f %.0f %.0f %s %s %s', ready, longest, ttl, rest, run, history)
    redis.call('SET', KEYS[1], meta)
  end
end
role = role == 'slave' and 'replica' or role
return {now, meta, run, history, role, field('redis_version'), evicts and '1' or '0', field('connected_slaves')}
