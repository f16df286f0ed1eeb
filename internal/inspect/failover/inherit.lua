-- inherit: replaces a promoted master's restart wait with the remainder of the old master's wait,
-- which is usually zero. It is sent only after proof.go has established that no write was lost, and
-- is appended to causes.lua.
--
-- KEYS   1  quorumlock:meta
--        2  quorumlock:nodes
--        3  quorumlock:failover, the marker
-- ARGV   1  the marker value that the command stored on the old master
--        2  the old master's quorumlock:meta at the moment of its demotion
--        3  its quorumlock:nodes at that moment
--        4  its INFO at that moment
--        5  this server's INFO, as used in the proof
--        6  how far this server's clock may be ahead, in µs
--        7  how long this server must wait as a result, in µs
--
-- Replies '' if it stored the meta key, and otherwise the reason why it did not.
--
-- Rules:
--   R6  The proof excuses only the wait caused by the promotion. No other cause may have been pending
--       on the old master, and none may have arisen here since the proof. Clients may already have
--       started a wait, and the meta key does not record why, so the script checks for the causes
--       directly. It therefore never cancels a later wait, however long it is delayed. Once a client
--       has reinitialized the node, the missing marker is the only evidence of a flush.
local mark, last_meta, last_nodes = ARGV[1], ARGV[2], ARGV[3]
local old_master, proved = server_of(ARGV[4]), server_of(ARGV[5])
local lead, lead_wait = tonumber(ARGV[6]), tonumber(ARGV[7])

local info = redis.call('INFO')
local server = server_of(info)
local found = redis.call('MGET', KEYS[1], KEYS[2], KEYS[3], unsaved_key)
local present, stored = parse_meta(found[1] or ''), parse_meta(last_meta)
local keys = {nodes = last_nodes, next_nodes = found[2] or '', unsaved = found[4] or ''}

if field_of(info, 'role') ~= 'master' then
  return 'the new master has become a replica'
end
if found[3] ~= mark then
  return 'the new master has lost the key ' .. KEYS[3] .. ': it was flushed, or the failover took too long'
end
local pending = next(causes_of_wait(stored, old_master, keys))
if pending then
  return 'the old master was due for a restart wait (' .. pending .. ')'
end
local same_limits = present.max_ttl == stored.max_ttl and present.replicas == stored.replicas
if not same_limits or present.settings ~= stored.settings or keys.next_nodes ~= last_nodes then
  return 'the settings or the list of nodes have changed'
end
stored = parse_meta(format_meta(stored, proved))
local arisen = next(causes_of_wait(stored, server, keys))
if arisen then
  return 'the new master has another cause for a restart wait (' .. arisen .. ')'
end

local time = redis.call('TIME')
stored.ready = math.max(stored.ready + lead, time[1] * 1000000 + time[2] + lead_wait)
stored.durable = present.durable and is_durable(stored, server)
redis.call('DEL', KEYS[3])
redis.call('SET', KEYS[1], format_meta(stored, server))
return ''
